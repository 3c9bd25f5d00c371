// The model panel in the sidebar: the learning curve, and retraining in the background.

import { byId, clock, counted, element, enqueue, get, percent, post, setState, showError, state } from "./common.js";
import { ask } from "./dialog.js";
import { view } from "./views.js";

/** @typedef {import("./types.d.ts").Training} Training */

const METRICS = { top1: "accuracy", map: "mAP", f1_50: "F1@0.5" };
const HELD_OUT = { folds: "in cross-validation", validation: "on your validation set", test: "on your test set" };
const POLL_MILLISECONDS = 500;

let isTraining = false;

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
  byId("stale").textContent = state.is_stale && last ? "out of date" : "";
  byId("report").hidden = !state.has_report;
  byId("curve").replaceChildren();
  byId("caveat").replaceChildren();
  if (!last) {
    byId("accuracy").textContent = "There is no model yet. Label a few examples of each class, then retrain.";
    return;
  }
  const [figure, meaning] = accuracyOf(last);
  byId("accuracy").replaceChildren(element("b", "", figure), meaning);
  const comparable = points.filter((point) => point.metric === last.metric);
  if (comparable.length > 1) {
    drawCurve(comparable);
  }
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
      element("p", "", "This estimate may be biased, because the model chose some of the examples."),
    );
  }
  if (last.num_random > 0) {
    const sample = ` on ${counted(last.num_random, "random clip")}${
      last.num_random < 30 ? ", too few to be precise" : ""
    }.`;
    byId("caveat").append(element("p", "", "Unbiased: ", element("b", "", percent(last.random_accuracy)), sample));
  }
}

/** @param {Training} training */
function describe({ phase, seconds_left, message }) {
  const timeLeft = seconds_left ? `, about ${clock(seconds_left)} left` : "";
  return {
    checking: "Checking the videos and labels… You can keep working.",
    features: `Extracting features${timeLeft}. You can keep working.`,
    training: "Training… You can keep working.",
    finished: "Training has finished.",
    needs_labels: `More labels are needed. ${message}`,
    interrupted: "Training was canceled.",
    failed: `Training failed. ${message || "See the log for details."} Your labels are saved.`,
  }[phase];
}

/** @param {Training} training */
function drawTraining(training) {
  isTraining = training.is_running;
  byId("training").hidden = training.phase === "idle";
  byId("training").dataset.phase = training.phase;
  byId("training-state").textContent = describe(training);
  byId("cancel").hidden = !isTraining;
  byId("retrain", HTMLButtonElement).disabled = isTraining;
  byId("log").querySelector("pre").textContent = training.log;

  const bar = byId("training-progress", HTMLProgressElement);
  bar.hidden = !isTraining;
  if (training.total) {
    bar.value = training.done / training.total;
  } else {
    // Without a value, the bar shows activity of unknown length.
    bar.removeAttribute("value");
  }
}

/**
 * Show the progress of `fit` while the user keeps working, and then load the new model's suggestions.
 * @param {Training} training
 */
export async function followTraining(training) {
  try {
    while (training.is_running) {
      drawTraining(training);
      await new Promise((resolve) => setTimeout(resolve, POLL_MILLISECONDS));
      training = await get("retrain");
    }
    enqueue(async () => {
      setState(await get("state"));
      await view.refresh?.();
    }, { always: true, keepsPlayhead: true });
    drawTraining(training);
  } catch (error) {
    drawTraining({ ...training, is_running: false, phase: "idle" });
    showError(error);
  }
}

export async function retrain() {
  const question = {
    title: "Train with almost no background?",
    text: `Only ${Math.round(state.background_seconds)} s are marked as background, so the model will find events ` +
      "everywhere. Use “Done up to here” or “Finish” wherever you have coded every bout.",
    choices: ["Train anyway"],
  };
  if (!isTraining && (!state.lacks_background || (await ask(question)))) {
    followTraining(await post("retrain"));
  }
}

document.addEventListener("statechange", drawModel);
byId("show-log").onclick = () => byId("log", HTMLDialogElement).showModal();
byId("cancel").onclick = () => post("cancel").catch(showError);
byId("retrain").onclick = () => enqueue(retrain);
