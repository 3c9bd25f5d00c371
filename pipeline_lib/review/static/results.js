// The Results view: bouts per recording or subject, or the label of each clip, as a plot and a table.

import { byId, colored, counted, element, enqueue, get, percent, showEmpty, showSection, state } from "./common.js";

const MAX_ROWS = 2000;

const sum = (values) => values.reduce((total, value) => total + value, 0);
const isNumeric = (column) => /^(bouts|start|end)$|_seconds$|_fraction$/.test(column);
const heading = (column) => column.replace("_seconds", " (s)").replace("_fraction", "");

function format(column, value) {
  if (value === null) {
    return "–";
  }
  if (column.endsWith("_fraction")) {
    return percent(value);
  }
  return column.endsWith("_seconds") ? value.toFixed(2) : String(value);
}

function drawTable(rows) {
  const columns = Object.keys(rows[0]).filter((column) => rows.some((row) => row[column] !== ""));
  const line = (tag, textOf) =>
    element("tr", "", ...columns.map((column) => element(tag, isNumeric(column) ? "number" : "", textOf(column))));
  const lines = rows.slice(0, MAX_ROWS).map((row) => line("td", (column) => format(column, row[column])));
  byId("table").replaceChildren(element("thead", "", line("th", heading)), element("tbody", "", ...lines));
}

/** Draw one bar chart per class, all on the same scale. */
function drawPlot(bars, column) {
  const longest = Math.max(...bars.map((bar) => bar.value ?? 0)) || 1;
  const charts = state.classes.map((label) => {
    const chart = element("figure", "", element("figcaption", "name", `${label}: ${heading(column)}`));
    for (const { name, value } of bars.filter((bar) => bar.label === label)) {
      const bar = colored(element("div", "bar"), label);
      bar.style.width = `${(100 * value) / longest}%`;
      chart.append(
        Object.assign(element("span", "name", name), { title: name }),
        bar,
        element("span", "number", format(column, value)),
      );
    }
    return chart;
  });
  byId("plot").replaceChildren(...charts);
}

function showBouts(rows) {
  const column = byId("measure").value;
  const nameOf = (row) => (row.recording ? `${row.recording} ${row.region}` : row.subject);
  drawPlot(rows.slice(0, MAX_ROWS).map((row) => ({ label: row.label, name: nameOf(row), value: row[column] })), column);

  const seconds = sum(rows.map((row) => row.recorded_seconds));
  const share = (source) => percent(sum(rows.map((row) => row[`${source}_fraction`] * row.recorded_seconds)) / seconds);
  return `${share("hand")} of the time is coded by hand, ${share("predicted")} predicted, ${share("unknown")} unknown.`;
}

function showClips(rows) {
  const from = (source) => rows.filter((row) => row.source === source);
  const barOf = (label, name) => ({
    label,
    name,
    value: from(name).filter((row) => row.label.split("|").includes(label)).length,
  });
  drawPlot(state.classes.flatMap((label) => [barOf(label, "hand"), barOf(label, "predicted")]), "clips");
  return `${counted(from("hand").length, "clip")} labeled by hand, ${from("predicted").length} predicted, ${
    from("unknown").length
  } unknown.`;
}

async function open() {
  const by = state.kind === "clips" ? "" : byId("results-by").value;
  const rows = await get("results", { by });
  if (rows.length === 0) {
    showEmpty("No results yet", "Name a class and code a few bouts under Recordings.");
    return;
  }
  showSection("results");
  byId("results-options").hidden = state.kind === "clips";
  byId("results-csv").href = `results.csv?by=${by}`;
  const shares = state.kind === "clips" ? showClips(rows) : showBouts(rows);
  byId("shares").textContent = rows.length > MAX_ROWS
    ? `${shares} Only the CSV has all ${counted(rows.length, "row")}.`
    : shares;
  drawTable(rows);
}

function switchRows() {
  byId("results-by").selectedIndex = 1 - byId("results-by").selectedIndex;
  return open();
}

export const resultsView = {
  open,
  refresh: open,
  commands: [{
    keys: ["s"],
    text: "per subject or recording",
    run: switchRows,
    isOffered: () => state.kind === "recordings",
  }],
};

byId("results-options").onchange = (event) => {
  event.target.blur();
  enqueue(open);
};
