// Show the regions of a recording over its video, and let the user draw them.

import { byId, element, enqueue, setState, showStatus, state } from "./common.js";
import { ask, askFor } from "./dialog.js";
import { write } from "./edits.js";

const MIN_SIDE = 16;

const player = byId("player");
const layer = byId("regions");
let recording = null;
// Left, top, width and height in the video's pixels, by name.
let boxes = new Map();

const isDrawing = () => !byId("region-tools").hidden;

function place(node, box) {
  ["left", "top", "width", "height"].forEach((side, index) => {
    node.style[side] = `${(100 * box[index]) / recording.size[index % 2]}%`;
  });
  return node;
}

function draw() {
  const [width, height] = recording.size;
  const scale = Math.min(player.clientWidth / width, player.clientHeight / height);
  Object.assign(layer.style, { width: `${scale * width}px`, height: `${scale * height}px` });
  layer.classList.toggle("drawing", isDrawing());
  layer.replaceChildren();
  for (const [name, box] of boxes) {
    const title = element("span", "", isDrawing() ? `${name} ✕` : name);
    title.onclick = () => {
      boxes.delete(name);
      draw();
    };
    layer.append(place(element("div", name === recording.region && !isDrawing() ? "current" : "", title), box));
  }
}

/** Show the saved regions of a recording, and optionally the tools that change them. */
export function showRegions(shown, drawing = false) {
  recording = shown;
  boxes = new Map(recording.regions.map(([name, ...box]) => [name, box]));
  byId("region-tools").hidden = !drawing;
  byId("coding-tools").hidden = drawing;
  draw();
}

/** @returns {[number, number]} */
function pixelAt(event) {
  const frame = layer.getBoundingClientRect();
  const fractions = [(event.clientX - frame.left) / frame.width, (event.clientY - frame.top) / frame.height];
  const [x, y] = fractions.map((fraction, axis) =>
    Math.round(Math.max(0, Math.min(fraction, 1)) * recording.size[axis])
  );
  return [x, y];
}

/** Labels apply to a region if its IoU with the coded box is at least this, as in `temporal/regions.py`. */
const MIN_OVERLAP = 0.6;

/** Returns the intersection over union of two boxes, each given as left, top, width and height. */
function overlap(first, second) {
  const [width, height] = [0, 1].map((axis) =>
    Math.min(first[axis] + first[axis + 2], second[axis] + second[axis + 2]) - Math.max(first[axis], second[axis])
  );
  const intersection = Math.max(width, 0) * Math.max(height, 0);
  return intersection / (first[2] * first[3] + second[2] * second[3] - intersection);
}

async function saveRegions(forAll) {
  const affected = state.recordings.filter((entry) =>
    entry.done > 0 && (forAll || entry.file_id === recording.file_id)
  );
  const drawn = [...boxes.values()];
  const orphans = affected.filter(({ box }) =>
    box ? drawn.every((other) => overlap(box, other) < MIN_OVERLAP) : drawn.length > 0
  );
  const names = orphans.map((entry) => entry.name).join(", ");
  const text = `The bouts in ${names} belong to none of these regions. They are kept, but no longer apply.`;
  if (names && !(await ask({ title: "Replace the regions?", text, choices: ["Replace"] }))) {
    return;
  }
  const swapped = recording.regions.filter(([name, ...box]) =>
    boxes.has(name) && overlap(box, boxes.get(name)) < MIN_OVERLAP &&
    drawn.some((other) => overlap(box, other) >= MIN_OVERLAP)
  );
  const warning = `The name ${swapped[0]?.[0]} has moved to another box. Bouts stay with their box, ` +
    "but the subjects in the sheet and the rows of label files follow the name.";
  if (swapped.length > 0 && !(await ask({ title: "Swap the names?", text: warning, choices: ["Swap"] }))) {
    return;
  }
  setState(await write(`regions/${recording.video}`, { boxes: Object.fromEntries(boxes), for_all: forAll }));
  showStatus("✓ Regions saved. The next training computes their features.", "good");
  document.dispatchEvent(new Event("regionschange"));
}

layer.onpointerdown = (down) => {
  const [left, top] = pixelAt(down);
  const boxTo = ([x, y]) => [Math.min(left, x), Math.min(top, y), Math.abs(x - left), Math.abs(y - top)];
  const node = element("div", "");
  window.onpointermove = (move) => layer.append(place(node, boxTo(pixelAt(move))));
  window.onpointerup = async (up) => {
    window.onpointermove = null;
    window.onpointerup = null;
    const box = boxTo(pixelAt(up));
    let number = 1;
    while (boxes.has(`arena ${number}`)) {
      number += 1;
    }
    const field = { label: "Name", value: `arena ${number}` };
    const name = Math.min(box[2], box[3]) >= MIN_SIDE && (await askFor("New region", field));
    node.remove();
    if (name) {
      boxes.set(name, box);
      draw();
    }
  };
};
new ResizeObserver(() => recording && draw()).observe(player);
byId("regions-all").onclick = () => enqueue(() => saveRegions(true));
byId("regions-one").onclick = () => enqueue(() => saveRegions(false));
byId("regions-cancel").onclick = () => showRegions(recording);
