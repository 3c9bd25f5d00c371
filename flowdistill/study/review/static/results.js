// The Results view: the measures of a study with their errors, or the label of each clip.
// The server computes every number and draws the plot, so the page always agrees with the command line.

import {
  byId,
  colored,
  counted,
  element,
  enqueue,
  get,
  percent,
  showEmpty,
  showSection,
  showStatus,
  state,
} from "./common.js";

/** @typedef {Record<string, any>} Row */
/** @typedef {{title: string, className: string, content: (row: Row) => string | Node}} Column */

const MAX_CLIP_ROWS = 2000;
const SOURCES = {
  hand: "hand-coded",
  accepted: "accepted",
  checked: "checked",
  predicted: "predicted",
  unknown: "unknown",
};

const measureSelect = byId("measure", HTMLSelectElement);
const groupSelect = byId("group-by", HTMLSelectElement);
const rowsSelect = byId("results-by", HTMLSelectElement);
const binInput = byId("bin-seconds", HTMLInputElement);

// Until the user picks a column, the server chooses one, so a column that is added to the sheet is used at once.
let hasChosenGroup = false;
let plottedAgreement = "";

/** @type {(value: number | null, digits: number) => string} */
const fixed = (value, digits) =>
  value === null ? "–" : (Number(value.toFixed(digits)) || 0).toFixed(digits).replace("-", "−");

/** @type {(title: string, key?: string, className?: string) => Column} */
const textColumn = (title, key = title, className = "") => ({
  title,
  className,
  content: (row) => String(row[key] ?? ""),
});

/** @type {(title: string, key: string, digits: number) => Column} */
const numberColumn = (title, key, digits) => ({
  title,
  className: "number",
  content: (row) => fixed(row[key], digits),
});

/** @type {Column} */
const classColumn = {
  title: "class",
  className: "",
  content: (row) => element("span", "", colored(element("span", "swatch"), row.label), row.label),
};

/** @type {(tag: "small" | "b", verdict: string, text?: string) => HTMLElement} */
function verdictElement(tag, verdict, text = verdict) {
  const node = element(tag, "", text.replace(verdict, verdict.replaceAll(" ", "\u00a0")));
  node.dataset.verdict = verdict;
  return node;
}

/**
 * Define the column of a measure. Unless a value is hand-coded, its verdict and its interval stand below it.
 * @type {(title: string, key: string, measure: string, digits: number) => Column}
 */
function measureColumn(title, key, measure, digits) {
  /** @param {Row} row */
  function content(row) {
    const isCensored = measure === "latency" && row.latency_censored;
    const cell = element("div", "", element("span", "value", (isCensored ? "> " : "") + fixed(row[key], digits)));
    const verdict = row[`${measure}_verdict`];
    /** @param {string} name */
    const statistic = (name) => fixed(row[`${measure}_${name}`], 1);

    if (row[`${measure}_low`] !== null) {
      cell.append(verdictElement("small", verdict, `${statistic("low")}–${statistic("high")}, ${verdict}`));
      cell.title = `Bias ${statistic("bias")}, limits of agreement ${statistic("loa_low")} to ${statistic("loa_high")}`;
    } else if (verdict !== "hand-coded") {
      cell.append(verdictElement("small", verdict));
    }
    return cell;
  }
  return { title, className: "number", content };
}

/** @param {(source: string) => number} fractionOf */
function describeSources(fractionOf) {
  const present = Object.entries(SOURCES).filter(([source]) => fractionOf(source) >= 0.001);
  const descriptions = present.map(([source, name]) => {
    const fraction = fractionOf(source);
    return `${fraction < 0.005 ? "<1%" : percent(fraction)} ${name}`;
  });
  return descriptions.join(", ");
}

/** @type {(id: string, columns: Column[], rows: Row[], textIfEmpty?: string) => void} */
function drawTable(id, columns, rows, textIfEmpty = "") {
  if (rows.length === 0) {
    byId(id).replaceChildren(element("caption", "", textIfEmpty));
    return;
  }
  const header = element("tr", "", ...columns.map((column) => element("th", column.className, column.title)));
  const body = element("tbody", "");
  for (const row of rows) {
    body.append(element("tr", "", ...columns.map((column) => element("td", column.className, column.content(row)))));
  }
  byId(id).replaceChildren(element("thead", "", header), body);
}

/** @type {(names: string[], rows: Row[]) => Column[]} */
function nonEmptyColumns(names, rows) {
  return names.filter((name) => rows.some((row) => (row[name] ?? "") !== "")).map((name) => textColumn(name));
}

/** @param {Row} results */
function drawBouts(results) {
  const columns = [...nonEmptyColumns(results.columns, results.rows), classColumn];
  if (binInput.value) {
    columns.push({ title: "bin (s)", className: "number", content: (row) => `${row.bin_start}–${row.bin_end}` });
  }
  columns.push(
    measureColumn("bouts", "bouts", "bouts", 0),
    numberColumn("per min", "bouts_per_minute", 2),
    measureColumn("duration (s)", "total_seconds", "duration", 2),
    numberColumn("% of time", "percent_time", 1),
    measureColumn("latency (s)", "latency_seconds", "latency", 2),
    { title: "source", className: "prose", content: (row) => describeSources((source) => row[`${source}_fraction`]) },
  );
  drawTable("table", columns, results.rows);

  const note = "Ranges are 90% intervals, and “>” marks a censored latency.";
  const isCut = results.num_rows > results.rows.length;
  byId("table-note").textContent = isCut ? `${note} Only the CSV has all ${counted(results.num_rows, "row")}.` : note;
}

/** @type {(title: string, key: string, low: string, high: string) => Column} */
function intervalColumn(title, key, low, high) {
  /** @param {Row} row */
  function content(row) {
    const interval = row[low] === null ? "" : `${fixed(row[low], 2)}\u00a0to\u00a0${fixed(row[high], 2)}`;
    return element("div", "", fixed(row[key], 2), element("small", "", interval));
  }
  return { title, className: "number", content };
}

/**
 * List the raters of each class and measure below each other, so that the model can be compared with a second coder.
 * @param {Row[]} rows
 */
function drawAgreement(rows) {
  /** @param {Row} row */
  const verdict = (row) => element("div", "", verdictElement("b", row.verdict), element("small", "", row.icc_rating));
  /** @param {Row} row */
  const measure = (row) => element("span", "", row.measure === "bouts" ? "bouts" : `${row.measure} (s)`);
  /** @type {Column[]} */
  const columns = [
    classColumn,
    { title: "measure", className: "", content: measure },
    { title: "rater", className: "", content: (row) => row.raters.replace("hand coding vs. ", "") },
    { title: "n", className: "number", content: (row) => counted(row.subjects, row.unit) },
    numberColumn("kappa", "kappa", 2),
    intervalColumn("ICC (95% CI)", "icc", "icc_low", "icc_high"),
    { title: "verdict", className: "", content: verdict },
    numberColumn("mean", "coded_mean", 2),
    intervalColumn("bias (90% LoA)", "bias", "loa_low", "loa_high"),
    { title: "what to do next", className: "prose", content: (row) => element("small", "", row.advice) },
  ];
  const hint = "Train a model, or add a second coder with `flowdistill review --coder NAME --blind`.";
  drawTable("agreement", columns, rows, hint);

  byId("agreement").querySelectorAll("tbody tr").forEach((node, index) => {
    const [previous, row] = [rows[index - 1], rows[index]];
    node.classList.toggle("repeated", previous?.label === row.label && previous.measure === row.measure);
  });
}

/** @type {(id: string, url: string) => Promise<void>} */
function loadImage(id, url) {
  // Browsers reuse an image whose address is unchanged, even though the labels may have changed.
  const image = byId(id, HTMLImageElement);
  image.src = `${url}&time=${Date.now()}`;
  return image.decode();
}

/**
 * Return the query parameters for the current state of the controls.
 * @type {(includesGroup: boolean) => Record<string, string>}
 */
function selection(includesGroup) {
  const parameters = { measure: measureSelect.value, by: rowsSelect.value, bin: binInput.value };
  return includesGroup ? { ...parameters, group_by: groupSelect.value } : parameters;
}

/** @param {string} file */
function fileUrl(file) {
  // Grouping pools the observations of a subject, so it does not apply to the table of observations.
  const includesGroup = file !== "tidy.csv" || rowsSelect.value === "subject";
  return `results/${file}?${new URLSearchParams(selection(includesGroup))}`;
}

/** @param {Row} results */
function updateControls(results) {
  if (measureSelect.length === 0) {
    for (const [column, title] of results.measures) {
      measureSelect.add(new Option(title, column));
    }
  }
  groupSelect.replaceChildren(new Option("(no groups)", ""));
  for (const column of results.columns) {
    groupSelect.add(new Option(column, column));
  }
  groupSelect.value = results.group_by;
}

/** @param {Row} results */
async function showStudy(results) {
  updateControls(results);
  byId("fractions").textContent = `Time: ${describeSources((source) => results.fractions[source])}`;
  byId("results-warnings").replaceChildren(
    ...results.warnings.map((/** @type {string} */ text) => element("li", "", text)),
  );
  drawBouts(results);
  drawAgreement(results.agreement);
  byId("methods").textContent = results.methods;

  const unit = results.unit === "group" ? "cross-validation group" : results.unit;
  byId("plot-note").textContent = binInput.value ? `Each line is a mean of ${unit}s.` : `Each dot is one ${unit}.`;
  byId("plot-image", HTMLImageElement).alt = `${measureSelect.selectedOptions[0].text} of each class`;
  await loadImage("plot-image", fileUrl("plot.svg"));

  const hasScatter = results.agreement.some((/** @type {Row} */ row) => row.bias !== null);
  for (const node of byId("results").querySelectorAll(".scatter")) {
    node.toggleAttribute("hidden", !hasScatter);
  }
  // The scatter plot does not depend on the controls, and the rest of the view need not wait for it.
  const agreement = JSON.stringify(results.agreement);
  if (hasScatter && agreement !== plottedAgreement) {
    plottedAgreement = agreement;
    loadImage("scatter-image", fileUrl("agreement.svg")).catch(() => (plottedAgreement = ""));
  }
}

/** @type {(columns: string[], rows: Row[]) => void} */
function showClips(columns, rows) {
  /** @type {(source: string, label?: string) => number} */
  const count = (source, label) =>
    rows.filter((row) => row.source === source && (!label || row.label.split("|").includes(label))).length;

  const chart = byId("clip-counts");
  chart.replaceChildren();
  for (const label of state.classes) {
    const bars = element("div", "");
    for (const source of ["hand", "predicted"]) {
      const bar = colored(element("div", `bar ${source}`), label);
      bar.style.width = `${(100 * count(source, label)) / rows.length}%`;
      bars.append(bar);
    }
    const text = `${count("hand", label)} by hand, ${count("predicted", label)} predicted`;
    chart.append(element("span", "name", label), bars, element("span", "number", text));
  }

  const labeled = counted(count("hand"), "clip");
  byId("fractions").textContent = `${labeled} labeled by hand, ${count("predicted")} predicted, ${
    count("unknown")
  } unknown.`;
  byId("table-note").textContent = rows.length > MAX_CLIP_ROWS
    ? `Only the CSV has all ${counted(rows.length, "row")}.`
    : "";
  drawTable("table", nonEmptyColumns(columns, rows), rows.slice(0, MAX_CLIP_ROWS));
}

async function open() {
  if (!binInput.checkValidity()) {
    binInput.value = "";
  }
  const results = await get("results", selection(hasChosenGroup));
  if (results.rows.length === 0) {
    showEmpty("No results yet", "Name a class and code a few bouts under Recordings.");
    return;
  }

  byId("results").classList.toggle("of-clips", state.kind === "clips");
  if (state.kind === "clips") {
    showClips(results.columns, results.rows);
  } else {
    await showStudy(results);
  }
  for (const link of byId("results").querySelectorAll("a")) {
    link.href = fileUrl(link.dataset.file ?? "");
  }
  showSection("results");
}

function switchRows() {
  rowsSelect.selectedIndex = 1 - rowsSelect.selectedIndex;
  return open();
}

async function copyMethods() {
  await navigator.clipboard.writeText(byId("methods").innerText);
  showStatus("Copied the methods paragraph");
}

export const resultsView = {
  open,
  refresh: open,
  commands: [{
    keys: ["s"],
    text: "per subject or observation",
    run: switchRows,
    isOffered: () => state.kind === "recordings",
  }],
};

for (const control of [measureSelect, groupSelect, rowsSelect, binInput]) {
  control.onchange = () => {
    if (control.reportValidity()) {
      hasChosenGroup ||= control === groupSelect;
      control.blur();
      enqueue(open);
    }
  };
}
byId("copy-methods").onclick = () => enqueue(copyMethods);
