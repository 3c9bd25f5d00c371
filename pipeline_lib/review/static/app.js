// The frame around the views: navigation, keys, the list of classes, the learning curve, and Retrain.

import { checkView, labelView } from "./clips.js";
import {
  byId,
  CLASS_KEYS,
  colored,
  counted,
  element,
  enqueue,
  get,
  NO_CLASS,
  percent,
  post,
  save,
  setState,
  showError,
  state,
  undo,
} from "./common.js";
import { recordingsView } from "./recordings.js";
import { resultsView } from "./results.js";

const VIEWS = { "#label": labelView, "#check": checkView, "#recordings": recordingsView, "#results": resultsView };
const KEY_NAMES = {
  " ": "Space",
  Escape: "Esc",
  PageUp: "PgUp",
  PageDown: "PgDn",
  ArrowLeft: "←",
  ArrowRight: "→",
  ArrowUp: "↑",
  ArrowDown: "↓",
};
const METRICS = { top1: "accuracy", map: "mAP", f1_50: "F1@0.5" };
const HELD_OUT = { folds: "in cross-validation", validation: "on your validation set", test: "on your test set" };
const POLL_MILLISECONDS = 500;

let isTraining = false;
let isCanceled = false;
let view = null;

const keyName = (key) => KEY_NAMES[key] ?? key[0].toUpperCase() + key.slice(1);

function commands() {
  const offered = (view?.commands ?? []).filter((command) => command.isOffered?.() ?? true);
  return [
    ...offered,
    { keys: ["u"], text: "undo", run: undoStep },
    { keys: ["t"], help: "retrain in the background", run: retrain },
    { keys: ["l"], help: `open ${state.kind === "clips" ? "Label" : "Recordings"}`, run: () => navigate("#label") },
    ...(state.kind === "clips" ? [{ keys: ["c"], help: "open Check", run: () => navigate("#check") }] : []),
    { keys: ["v"], text: "results", run: () => navigate("#results") },
    { keys: ["?"], text: "all keys", run: showHelp },
  ];
}

async function undoStep() {
  await undo();
  if (view === resultsView) {
    await view.refresh();
  }
}

function navigate(hash) {
  history.pushState(null, "", hash);
  return openView();
}

const classKeyText = () => (state.kind === "clips" ? "label" : "start, stop a bout");

function showHelp() {
  const entries = [
    { keys: ["1", "2", "3"], help: classKeyText() },
    { keys: ["n"], help: "name a class" },
    ...commands(),
  ];
  const keysOf = (entry) => element("span", "", ...entry.keys.map((key) => element("kbd", "", keyName(key))));
  byId("key-list").replaceChildren(
    ...entries.map((entry) => element("p", "", keysOf(entry), entry.help ?? entry.text)),
  );
  byId("help").showModal();
}

function drawKeys() {
  const classKeys = element("span", "", element("kbd", "", "1"), "…", element("kbd", "", "9"), classKeyText());
  byId("keys").replaceChildren(view.chooseClass ? classKeys : "");
  for (const command of commands().filter((entry) => entry.text)) {
    const keys = command.keys.map((key) => element("kbd", "", keyName(key)));
    const isButton = keys.length === 1;
    const hint = element(isButton ? "button" : "span", "", ...keys, command.text);
    if (isButton) {
      hint.onclick = () => enqueue(() => command.run(command.keys[0]));
    }
    byId("keys").append(hint);
  }
}

function chooseClass(name) {
  const time = view?.keyTime?.();
  enqueue(() => view.chooseClass?.(name, time));
}

// Another spelling of a class would silently become a second class.
const findClass = (name) => state.classes.find((entry) => entry.toLowerCase() === name.toLowerCase());

async function defineClass(label) {
  const refresh = () => view.refresh?.();
  await save([{ action: "define", label }], `class ${label}`, refresh);
  await refresh();
}

async function renameClass(label) {
  await view.close?.();
  const answer =
    prompt(`Rename “${label}”. The name of another class merges the two, and an empty name deletes it.`, label)
      ?.trim() ?? label;
  const other = findClass(answer) === label ? undefined : findClass(answer);
  try {
    if (answer !== label) {
      const outcome = other ? `merged into ${other}` : `renamed to ${answer}`;
      await save(
        [{ action: "rename", label, name: other ?? answer }],
        `${label} ${answer ? outcome : "deleted"}`,
        openView,
      );
    }
  } finally {
    await openView();
  }
}

function drawClasses() {
  const rows = state.classes.map((name, index) => {
    const count = state.counts.get(name) ?? 0;
    const key = element("kbd", "", CLASS_KEYS[index]?.toUpperCase() ?? "·");
    const swatch = colored(element("span", "swatch"), name);
    const row = element("button", "", key, swatch, element("span", "name", name), element("span", "count", count));
    row.title = name;
    row.onclick = () => chooseClass(name);
    const rename = element("button", "rename", "✎");
    rename.title = `Rename, merge or delete ${name}`;
    rename.onclick = () => enqueue(() => renameClass(name));
    return element("div", "", row, rename);
  });
  byId("classes").replaceChildren(...rows);
  byId("class-names").replaceChildren(...state.classes.map((name) => new Option(name)));
  byId("progress").textContent = state.progress;
  byId("unapplied").hidden = state.unapplied.length === 0;
  byId("unapplied").textContent = `Edits of ${
    counted(state.unapplied.length, "video")
  } are not applied (missing, changed or held out): ${state.unapplied.slice(0, 3).join(", ")}`;
}

function svgElement(tag, attributes, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  Object.entries(attributes).forEach(([name, value]) => node.setAttribute(name, value));
  node.append(...children);
  return node;
}

function drawCurve(points) {
  const curve = byId("curve");
  const maxLabels = Math.max(...points.map((point) => point.num_labels));
  const x = (numLabels) => 34 + (214 * numLabels) / maxLabels;
  const y = (accuracy) => 98 - 90 * accuracy;
  for (const level of [0, 0.5, 1]) {
    curve.append(svgElement("line", { x1: x(0), x2: x(maxLabels), y1: y(level), y2: y(level) }));
    curve.append(svgElement("text", { x: 29, y: y(level) + 3, "text-anchor": "end" }, percent(level)));
  }
  curve.append(svgElement("text", { x: x(0), y: 112 }, "0"));
  curve.append(svgElement("text", { x: 254, y: 112, "text-anchor": "end" }, counted(maxLabels, "label")));
  for (const metric of ["random_accuracy", "accuracy"]) {
    const known = points.filter((point) => Number.isFinite(point[metric]));
    const line = svgElement("polyline", {
      points: known.map((point) => `${x(point.num_labels)},${y(point[metric])}`).join(" "),
    });
    const dots = known.map((point) => {
      const title = svgElement("title", {}, `${percent(point[metric])} with ${counted(point.num_labels, "label")}`);
      return svgElement("circle", { cx: x(point.num_labels), cy: y(point[metric]), r: 3 }, title);
    });
    curve.append(svgElement("g", { class: metric }, line, ...dots));
  }
}

function accuracyOf(point) {
  return [
    percent(point.accuracy),
    `${METRICS[point.metric] ?? point.metric} ${HELD_OUT[point.held_out] ?? "held out"}`,
  ];
}

function drawModel() {
  const points = state.curve.map((point) => ({
    ...point,
    random_accuracy: point.num_random_correct / point.num_random,
  }));
  const last = points.at(-1);
  byId("stale").textContent = state.is_stale && last ? "labels have changed" : "";
  byId("report").hidden = !state.has_report;
  byId("curve").replaceChildren();
  byId("caveat").replaceChildren();
  if (!last) {
    byId("accuracy").textContent = "None yet. Label a few examples of each class, then retrain.";
    return;
  }
  const [figure, meaning] = accuracyOf(last);
  byId("accuracy").replaceChildren(element("b", "", figure), meaning);
  drawCurve(points.filter((point) => point.metric === last.metric));
  if (state.lacks_background) {
    byId("caveat").append(
      element("p", "", element("b", "", "Almost no background is marked, so this score means little.")),
    );
  }
  // Nothing is ever chosen or edited in the user's own held-out set.
  if (["test", "validation"].includes(last.held_out)) {
    return;
  }
  if (last.num_chosen > 0) {
    byId("caveat").append(
      element("p", "", "This is biased: the model chose hard examples, and hinted at their labels."),
    );
  }
  if (last.num_random > 0) {
    const sample = ` on ${counted(last.num_random, "random clip")}${
      last.num_random < 30 ? ", too few to be precise" : ""
    }.`;
    byId("caveat").append(element("p", "", "Unbiased: ", element("b", "", percent(last.random_accuracy)), sample));
  }
}

function drawTraining(text, log) {
  byId("training").hidden = false;
  byId("training-state").textContent = text;
  byId("cancel").hidden = !isTraining;
  byId("retrain").disabled = isTraining;
  byId("log").querySelector("pre").textContent = log;
}

function outcomeOf(training) {
  if (training.exit_code === 0) {
    return training.log.match(/No (new )?model yet.*/)?.[0] ?? "Training has finished.";
  }
  const reason = training.log.match(/^error: (.*)/m)?.[1] ?? "see the log.";
  return isCanceled ? "Training was canceled." : `Training failed: ${reason} Your labels are saved.`;
}

function progressOf(training) {
  const left = training.log.trim().split("\n").at(-1).match(/about .* left/);
  return `${left ? `Computing features, ${left[0]}.` : "Training…"} You can keep working.`;
}

/** Follow `fit` while the user goes on working, and then show the new model's suggestions. */
async function followTraining(training) {
  isTraining = true;
  isCanceled = false;
  try {
    while (training.exit_code === null) {
      drawTraining(isCanceled ? "Canceling…" : progressOf(training), training.log);
      await new Promise((resolve) => setTimeout(resolve, POLL_MILLISECONDS));
      training = await get("retrain");
    }
    enqueue(async () => {
      setState(await get("state"));
      await view.refresh?.();
    }, { always: true });
  } catch (error) {
    showError(error);
  }
  isTraining = false;
  drawTraining(outcomeOf(training), training.log);
}

async function retrain() {
  const question =
    `Only ${
      Math.round(state.background_seconds)
    } s are marked as background, so the model will see events everywhere. ` +
    "Press D (done up to here) or F (finish this recording) where you have coded every bout.\n\nTrain anyway?";
  if (!isTraining && (!state.lacks_background || confirm(question))) {
    followTraining(await post("retrain"));
  }
}

async function openView() {
  await view?.close?.();
  const isOffered = (hash) => hash in VIEWS && (VIEWS[hash].kind ?? state.kind) === state.kind;
  if (!isOffered(location.hash)) {
    const clipView = state.num_unlabeled > 0 ? "#label" : "#check";
    history.replaceState(null, "", state.kind === "clips" ? clipView : "#recordings");
  }
  view = VIEWS[location.hash];
  for (const link of document.querySelectorAll("nav a")) {
    link.hidden = !isOffered(link.hash);
    link.ariaCurrent = VIEWS[link.hash] === view ? "page" : null;
  }
  drawKeys();
  await view.open();
}

function handleKey(event) {
  const isTyping = event.target.matches("#class-name, select");
  // A control that was reached with Tab keeps its own Enter and Space.
  const isPressing = event.target.matches("button, a, input") && ["Enter", " "].includes(event.key);
  if (event.key === "Escape" && isTyping) {
    event.target.blur();
  }
  if (isTyping || isPressing || document.querySelector("dialog[open]") || event.altKey) {
    return;
  }
  let key = event.key.length === 1 ? event.key.toLowerCase() : event.key;
  if (event.ctrlKey || event.metaKey) {
    key = key === "z" ? "u" : "";
  }
  const command = commands().find((entry) => [...entry.keys, ...(entry.aliases ?? [])].includes(key));
  const classIndex = CLASS_KEYS.indexOf(key);
  // A key that is held down must not label clips that nobody has seen.
  if (event.repeat && !key.startsWith("Arrow")) {
    return;
  }
  const time = view?.keyTime?.();
  if (command?.isUrgent?.()) {
    command.run(key, event);
  } else if (command) {
    enqueue(() => command.run(key, event, time));
  } else if (classIndex >= 0) {
    enqueue(() => state.classes[classIndex] && view.chooseClass?.(state.classes[classIndex], time));
  } else if (key === "n") {
    byId("class-name").focus();
  } else {
    return;
  }
  event.preventDefault();
}

document.addEventListener("statechange", drawClasses);
document.addEventListener("statechange", drawModel);
document.addEventListener("keydown", handleKey);
// After a click, keys belong to the view again.
document.addEventListener(
  "click",
  (event) => event.detail && event.target.closest("button, a, [type=checkbox]")?.blur(),
);
window.addEventListener("hashchange", () => enqueue(openView, { always: true }));
byId("show-log").onclick = () => byId("log").showModal();
byId("cancel").onclick = () => {
  isCanceled = true;
  enqueue(() => post("cancel"));
};
byId("retrain").onclick = () => enqueue(retrain);
byId("multi-label").onchange = drawKeys;
byId("class-form").onsubmit = (event) => {
  event.preventDefault();
  const input = byId("class-name");
  const name = input.value.trim();
  if (name.includes("|")) {
    input.setCustomValidity("A name cannot contain |, which separates labels.");
  } else if (name === NO_CLASS) {
    input.setCustomValidity("This name has another meaning in files of labels. Choose another.");
  }
  if (input.reportValidity() && name) {
    if (view.kind === "clips" || findClass(name)) {
      chooseClass(findClass(name) ?? name);
    } else {
      enqueue(() => defineClass(name));
    }
    input.value = "";
    input.blur();
  }
};
byId("class-name").oninput = (event) => event.target.setCustomValidity("");

enqueue(async () => {
  // This comes first, because it loads the results of a `fit` on the command line.
  const training = await get("retrain");
  setState(await get("state"));
  byId("run").textContent = state.run;
  byId("multi-label").checked = state.multi_label;
  await openView();
  if (training.exit_code === null) {
    followTraining(training);
  }
});
