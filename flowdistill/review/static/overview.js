// The Overview view: how much of each recording is done, by which coder, and whose labels are used for training.

import { byId, clock, counted, element, enqueue, fillTable, isDone, percent, showSection, state } from "./common.js";
import { save } from "./edits.js";
import { chooseRecording } from "./recordings.js";

const trainingCoder = byId("training-coder", HTMLSelectElement);

const coderName = (name) => name || "(unnamed)";

function progressOf(entry) {
  const bar = element("progress", isDone(entry) ? "complete" : "");
  bar.value = entry.done;
  const partial = entry.done > 0 ? percent(Math.min(entry.done, 0.99)) : "not started";
  return element("span", "meter", bar, isDone(entry) ? "✓ done" : partial);
}

/** @param {import("./types.d.ts").RecordingSummary} entry */
function cellsOf(entry, coders) {
  const link = element("a", "", entry.name);
  link.href = "#recordings";
  link.onclick = () => chooseRecording(entry.video);

  const fractions = coders.map((name) => {
    const coder = entry.coders.find((other) => other.name === name);
    return coder ? `${percent(coder.done)}${coder.trains ? " · trains" : ""}` : "–";
  });
  const subject = state.is_blind ? [] : [entry.subject];
  return [link, ...subject, clock(entry.duration), String(entry.num_events), progressOf(entry), ...fractions];
}

function open() {
  const names = new Set(state.recordings.flatMap((entry) => entry.coders.map((coder) => coder.name)));
  const coders = [...names].some(Boolean) ? [...names] : [];
  showSection("overview-view");

  const numDone = state.recordings.filter(isDone).length;
  byId("overview-title").textContent = `${numDone} of ${counted(state.recordings.length, "recording")} done`;
  const headings = ["Recording", ...(state.is_blind ? [] : ["Subject"]), "Duration", "Bouts", "Progress"];
  const rows = state.recordings.map((entry) => cellsOf(entry, coders));
  fillTable(byId("overview-table"), [...headings, ...coders.map(coderName)], rows);

  const placeholder = new Option("the most complete coding");
  placeholder.disabled = true;
  trainingCoder.replaceChildren(placeholder, ...coders.map((name) => new Option(coderName(name), name)));
  trainingCoder.selectedIndex = 1 + coders.indexOf(state.training_coder);
  trainingCoder.parentElement.hidden = coders.length < 2;
}

trainingCoder.onchange = () => {
  const name = trainingCoder.value;
  trainingCoder.blur();
  enqueue(async () => {
    await save([{ action: "train", name }], `the labels of ${coderName(name)} are used for training`);
    open();
  });
};

/** @type {import("./types.d.ts").View} */
export const overviewView = { kind: "recordings", open, refresh: open, commands: [] };
