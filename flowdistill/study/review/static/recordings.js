// The Recordings view: a video above its ethogram.
// An item is a labeled event, a suggestion in time without labels, or a held-out prediction beside the labels.

import {
  byId,
  clock,
  colored,
  colorOf,
  counted,
  element,
  enqueue,
  fillTable,
  get,
  isDone,
  isMultiLabel,
  isPlayheadSettled,
  percent,
  setState,
  showEmpty,
  showError,
  showSection,
  showStatus,
  state,
} from "./common.js";
import { ask, askFor } from "./dialog.js";
import { save, write } from "./edits.js";
import { frameClock, openRecording } from "./player.js";
import { showRegions } from "./regions.js";

/** @typedef {import("./types.d.ts").Item} Item */

const SPEEDS = [0.25, 0.5, 1, 1.5, 2, 4, 8];
const VIEW_SECONDS = 60;
// The minimap shows the rest. Thousands of bars would slow down playback.
const MAX_VIEW_SECONDS = 1800;
const MAX_TABLE_ROWS = 200;
const TICK_SECONDS = [0.5, 1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 7200];

const player = byId("player", HTMLVideoElement);
const menu = byId("recording", HTMLSelectElement);
const minimap = byId("minimap", HTMLCanvasElement);
/** @type {import("./types.d.ts").Recording} */
let recording = null;
// The recording to show when the view opens next, and optionally a span of it to code.
let chosenVideo = "";
let chosenSpan = null;
/** @type {Item[]} */
let items = [];
/** @type {Item} */
let selected = null;
/** @type {ReturnType<typeof frameClock>} */
let frames = null;
// The start of each bout that is being coded, by class.
const running = new Map();
// The time at which the playback of a selected item pauses.
let stopAt = Infinity;
let animation = 0;
// The span that J has chosen, if any.
let span = null;
let view = { start: 0, end: 1 };
// The spans that this tab has jumped to, so that J moves on even if none is marked.
let visited = [];

const clamp = (value, low, high) => Math.max(low, Math.min(value, high));
const overlaps = (one, other) => one.start < other.end && other.start < one.end;
const intersection = (one, other) => ({ start: Math.max(one.start, other.start), end: Math.min(one.end, other.end) });
const rounded = (seconds) => Math.round(1000 * seconds) / 1000;
const snapped = (time) => rounded(clamp(frames.timeOf(frames.frameAt(time)), recording.start, recording.seconds));
const lastFrame = () => Math.min(frames.frameAt(recording.seconds - 0.002), frames.count - 1);
const currentFrame = () => Math.min(frames.frameAt(player.currentTime), lastFrame());
const hasEnded = () => player.ended || player.currentTime >= recording.seconds;
const now = () => (hasEnded() ? rounded(recording.seconds) : snapped(player.currentTime));
const timeOf = (moment) => (moment?.video === recording.video ? moment.time : now());
const isVisible = (part) => part.start <= view.end && part.end >= view.start;
const isAllVisible = (part) => part.start >= view.start && part.end <= view.end + 0.001;
const isUnblinded = () => !state.is_blind;
const ofKind = (kind) => items.filter((item) => item.kind === kind);
const offsetOf = (time) => `${(100 * (time - view.start)) / (view.end - view.start)}%`;

function bar(className, interval, ...children) {
  const node = element("div", className, ...children);
  position(node, interval);
  return node;
}

function position(node, interval) {
  node.style.left = offsetOf(interval.start);
  node.style.width = offsetOf(view.start + interval.end - interval.start);
}

function handles() {
  return ["start", "end"].map((edge) => {
    const handle = element("div", "handle");
    handle.dataset.edge = edge;
    return handle;
  });
}

function timeAt(event) {
  const box = byId("axis").getBoundingClientRect();
  const time = view.start + ((event.clientX - box.left) / box.width) * (view.end - view.start);
  return snapped(time);
}

function seekFrame(number) {
  const frame = clamp(number, frames.frameAt(recording.start), lastFrame());
  stopAt = Infinity;
  // At a frame's edge, rounding would decide which frame the browser shows.
  player.currentTime = (frames.timeOf(frame) + frames.timeOf(frame + 1)) / 2;
  drawPlayhead();
}

const seek = (time) => seekFrame(frames.frameAt(time));
const viewLength = (seconds) => Math.min(Math.max(seconds, 1), recording.duration, MAX_VIEW_SECONDS);

function setView(center, seconds) {
  const length = viewLength(seconds);
  const start = clamp(center - length / 2, recording.start, recording.seconds - length);
  view = { start, end: start + length };
  draw();
}

/** Follow a drag with the interval that `intervalAt(time)` gives, and pass the last one, or null for a click, to `finish`. */
function drag(down, node, intervalAt, finish) {
  down.stopPropagation();
  let interval = null;
  window.onpointermove = (move) => {
    if (interval || Math.abs(move.clientX - down.clientX) > 3) {
      interval = intervalAt(timeAt(move));
      node.hidden = false;
      position(node, interval);
    }
  };
  window.onpointerup = () => {
    window.onpointermove = null;
    window.onpointerup = null;
    enqueue(() => finish(interval));
  };
}

function withEdge(interval, edge, time) {
  if (edge === "start") {
    return { start: Math.min(time, interval.end - 1 / recording.fps), end: interval.end };
  }
  return { start: interval.start, end: Math.max(time, interval.start + 1 / recording.fps) };
}

/** Drag an interval by an edge, which the video follows, or as a whole. */
function dragInterval(down, node, interval, finish) {
  const edge = down.target.dataset.edge;
  const origin = timeAt(down);
  const intervalAt = (time) => {
    if (edge) {
      seek(time);
      return withEdge(interval, edge, time);
    }
    const shift = clamp(time - origin, recording.start - interval.start, recording.seconds - interval.end);
    return { start: interval.start + shift, end: interval.end + shift };
  };
  drag(down, node, intervalAt, finish);
}

/** @param {Item} item */
function sourceOf(item) {
  if (item.kind === "label") {
    return item.is_accepted ? "accepted" : "hand";
  }
  return item.kind === "suggestion" ? "suggested" : "predicted";
}

function createItem(item) {
  const node = colored(bar(`event ${item.kind}`, item, ...handles()), item.label);
  node.classList.toggle("selected", item === selected);
  node.classList.toggle("accepted", Boolean(item.is_accepted));
  node.title = `${item.label} (${sourceOf(item)}), ${clock(item.start, 1)} to ${clock(item.end, 1)}`;
  node.onpointerdown = (down) => {
    if (item.kind === "prediction") {
      return;
    }
    dragInterval(down, node, item, (interval) => (interval ? replace(item, { ...item, ...interval }) : select(item)));
  };
  return node;
}

function createTrack(name) {
  const lane = element("div", "lane");
  lane.append(...recording.annotated.filter((part) => overlaps(part, view)).map((part) => bar("annotated", part)));
  const unscored = recording.unscored.filter((part) => part.label === name && overlaps(part, view));
  lane.append(...unscored.map((part) => bar("unscored", part)));
  lane.append(span ? bar("span", span) : "");
  lane.append(...items.filter((item) => item.label === name && isVisible(item)).map(createItem));
  if (running.has(name)) {
    lane.appendChild(colored(element("div", "event running"), name)).dataset.start = running.get(name);
  }
  lane.onpointerdown = (down) => {
    const origin = timeAt(down);
    const node = lane.appendChild(colored(element("div", "event"), name));
    node.hidden = true;
    const intervalAt = (time) => ({ start: Math.min(origin, time), end: Math.max(origin, time) });
    drag(
      down,
      node,
      intervalAt,
      (interval) => (interval ? replace(null, { label: name, ...interval }) : select(null, origin)),
    );
  };
  return element("div", "track", element("span", "name", name), lane);
}

function drawAxis() {
  const step = TICK_SECONDS.find((seconds) => (view.end - view.start) / seconds <= 12) ?? TICK_SECONDS.at(-1);
  byId("axis").replaceChildren();
  if (span) {
    const spanBar = byId("axis").appendChild(bar("span", span, ...handles()));
    spanBar.title = "The span under review. Drag it or its ends.";
    spanBar.onpointerdown = (down) => dragInterval(down, spanBar, span, (interval) => setSpan(interval ?? span));
  }
  for (let time = Math.ceil(view.start / step) * step; time < view.end; time += step) {
    const tick = element("span", "tick", clock(time, step < 1 ? 1 : 0));
    tick.style.left = offsetOf(time);
    byId("axis").append(tick);
  }
}

function drawMinimap() {
  minimap.width = minimap.clientWidth;
  const context = minimap.getContext("2d");
  const themeColor = (name) => getComputedStyle(minimap).getPropertyValue(name);
  const scale = minimap.width / recording.duration;
  /** @returns {[number, number, number, number]} */
  const rectangle = (part, top, height) => {
    const width = Math.max(1, (part.end - part.start) * scale);
    return [(part.start - recording.start) * scale, top, width, height];
  };

  context.fillStyle = themeColor("--line");
  context.fillRect(0, 0, minimap.width, minimap.height);
  context.fillStyle = themeColor("--panel");
  recording.annotated.forEach((part) => context.fillRect(...rectangle(part, 0, minimap.height)));
  for (const item of items.filter(({ kind }) => kind !== "prediction")) {
    context.globalAlpha = item.kind === "label" ? 1 : 0.3;
    context.fillStyle = colorOf(item.label);
    context.fillRect(...rectangle(item, 7, minimap.height - 14));
  }
  context.globalAlpha = 1;
  context.lineWidth = 2;
  context.strokeStyle = themeColor("--ink");
  context.strokeRect(...rectangle(view, 1, minimap.height - 2));
}

/** List the bouts and suggestions. A long list is limited to the rows around the visible time. */
function drawEventTable() {
  const all = items.filter((item) => item.kind !== "prediction").sort((one, other) => one.start - other.start);
  const current = all.includes(selected) ? all.indexOf(selected) : all.findLastIndex((item) => item.start <= now());
  const first = clamp(current - MAX_TABLE_ROWS / 2, 0, all.length - MAX_TABLE_ROWS);
  const listed = all.slice(first, first + MAX_TABLE_ROWS);

  const cellsOf = (item) => [
    element("span", "", colored(element("span", "swatch"), item.label), item.label),
    clock(item.start, 2),
    (item.end - item.start).toFixed(2),
    sourceOf(item),
  ];
  const title = listed.length < all.length ? `${first + 1}–${first + listed.length} of ${all.length}` : "Class";
  const rows = fillTable(byId("events"), [title, "Start", "Seconds", "Source"], listed.map(cellsOf));
  listed.forEach((item, index) => {
    rows[index].className = item === selected ? `${item.kind} selected` : item.kind;
    rows[index].title = `${item.label}, ${clock(item.start, 2)} to ${clock(item.end, 2)}`;
    rows[index].onclick = () => enqueue(() => select(item));
  });
  rows[current - first]?.scrollIntoView({ block: "nearest" });
}

function drawPlayhead() {
  byId("play").ariaLabel = player.paused ? "Play" : "Pause";
  byId("play").classList.toggle("playing", !player.paused);
  byId("speed").textContent = `${player.playbackRate}×`;
  byId("recordings").style.setProperty("--playhead", offsetOf(player.currentTime));
  const time = `${clock(player.currentTime, 1)} / ${clock(recording.seconds)}`;
  byId("clock").textContent = `${time} · frame ${currentFrame()}${player.muted ? " · muted" : ""}`;
  for (const node of document.querySelectorAll(".event.running")) {
    const start = Number(node.getAttribute("data-start"));
    position(node, { start: Math.min(start, now()), end: Math.max(start, now()) });
  }
}

function hint() {
  if (state.classes.length === 0) {
    return "Press N to name your first class.";
  }
  if (running.size > 0) {
    return "Press the same key again to stop the bout. Esc discards it.";
  }
  if (selected) {
    return selected.kind === "label"
      ? "I and O move this bout's ends, E relabels it, and X deletes it."
      : "Enter accepts this suggestion, and X rejects it.";
  }
  if (span) {
    return `Code ${clock(span.start)} to ${clock(span.end)}, then press R.`;
  }
  const count = recording.suggestions.length;
  if (count === 0 && recording.is_checked) {
    return "The suggestions here have been checked. You can still add a bout that they missed.";
  }
  return count > 0
    ? `${counted(count, "suggestion")}: ↓ plays the next.`
    : "Press a class's key to start or stop a bout.";
}

function draw() {
  byId("hint").textContent = hint();
  byId("subject").firstChild.textContent = recording.subject || "Subject";
  byId("running").replaceChildren(
    ...[...running.keys()].map((name) => colored(element("span", "chip", `● ${name}`), name)),
  );
  byId("ethogram").style.setProperty("--num-lanes", String(state.classes.length));
  byId("ethogram").replaceChildren(...state.classes.map(createTrack));
  drawAxis();
  drawEventTable();
  drawMinimap();
  drawPlayhead();
}

function followPlayhead() {
  if (!recording) {
    return;
  }
  if (player.currentTime >= stopAt) {
    player.pause();
    seek(stopAt);
  }
  // A trial can end before its file does.
  if (!player.paused && hasEnded()) {
    player.pause();
    stopAtEnd();
  }
  if (!hasEnded() && (player.currentTime < view.start || player.currentTime > view.end)) {
    const length = view.end - view.start;
    setView(player.currentTime + 0.4 * length, length);
  }
  drawPlayhead();
  cancelAnimationFrame(animation);
  if (!player.paused) {
    animation = requestAnimationFrame(followPlayhead);
  }
}

/** Step by the file's own timestamps, since its frame rate may vary. Those of a long file arrive while the user works. */
function loadFrameTimes(video) {
  const loading = get(`frames/${video}`).then((times) => {
    if (video === recording.video) {
      frames = frameClock(recording, times);
    }
  }, showError);
  return Promise.race([loading, new Promise((resolve) => setTimeout(resolve, 2000))]);
}

/** Fetch a recording's events, and give it to the player if it is another one. */
async function load(video) {
  if (video !== recording?.video) {
    await stopBouts();
  }
  const loaded = await get(`recordings/${video}`);
  // Editing the sheet can move a trial's start or end.
  const isOther = ["video", "start", "seconds"].some((field) => loaded[field] !== recording?.[field]);
  frames = isOther ? frameClock(loaded) : frames;
  recording = loaded;
  const itemsOf = (kind, events) => events.map((event) => ({ ...event, kind }));
  items = [
    ...itemsOf("prediction", recording.predictions),
    ...itemsOf("suggestion", recording.suggestions),
    ...itemsOf("label", recording.events),
  ];
  selected = null;

  const titleOf = (entry) => `${isDone(entry) ? "✓" : percent(entry.done)} · ${entry.name}`;
  menu.replaceChildren(...state.recordings.map((entry) => new Option(titleOf(entry), entry.video)));
  menu.value = video;
  if (!state.coder) {
    const owner = recording.coders.find((coder) => coder.trains)?.name;
    byId("coder").textContent = owner ? `Labels of ${owner}` : "";
  }
  showRegions(recording);
  if (isOther) {
    span = null;
    if (await openRecording(player, recording)) {
      await loadFrameTimes(video);
    }
    // Continue where the coding stopped.
    const done = recording.annotated[0];
    seek(done?.start < recording.start + 0.1 && done.end < recording.seconds - 0.1 ? done.end : recording.start);
    setView(player.currentTime, VIEW_SECONDS);
  } else {
    draw();
  }
}

async function nextRecording(step) {
  const next = state.recordings[menu.selectedIndex + step];
  if (next) {
    await load(next.video);
  }
}

function setSpan(interval) {
  span = interval;
  draw();
}

function reveal(interval) {
  if (!isAllVisible(interval)) {
    setView(
      (interval.start + interval.end) / 2,
      Math.max(view.end - view.start, 1.3 * (interval.end - interval.start)),
    );
  }
}

/** Jump to the most informative span that is neither reviewed nor visited. */
async function nextSpan() {
  await stopBouts();
  const spans = await get("batch", { size: visited.length + 1 });
  const idOf = (entry) => `${entry.video} ${entry.start}`;
  let next = spans.find((entry) => !visited.includes(idOf(entry)));
  if (!next) {
    visited = [];
    next = spans[0];
  }
  if (!next) {
    showStatus("Everything is reviewed");
    setSpan(null);
    return;
  }

  visited.push(idOf(next));
  await load(next.video);
  showSpan(next);
}

function showSpan({ start, end }) {
  span = { start, end: Math.min(end, recording.seconds) };
  player.pause();
  setView((span.start + span.end) / 2, 1.6 * (span.end - span.start));
  seek(span.start);
}

function select(item, time = item?.start) {
  selected = item;
  seek(time ?? player.currentTime);
  if (item) {
    reveal(item);
  }
  draw();
}

/** Select the next or previous item of a kind. A suggestion is played once, and after the last comes the first. */
function selectNeighbor(kind, step, time = now()) {
  const candidates = ofKind(kind);
  let neighbor = candidates[candidates.indexOf(selected) + step];
  if (!candidates.includes(selected)) {
    neighbor = step > 0 ? candidates.find((item) => item.end > time) : candidates.findLast((item) => item.start < time);
  }
  if (kind === "suggestion") {
    neighbor ??= candidates.at(step > 0 ? 0 : -1);
  }
  if (!neighbor || running.size > 0) {
    return;
  }
  select(neighbor);
  if (kind === "suggestion") {
    stopAt = neighbor.end;
    play();
  }
}

function editOf(action, { label, start, end }, reason = "") {
  return { action, label, start: rounded(start), end: rounded(end), reason, multi_label: isMultiLabel() };
}

async function saveEdits(edits, description) {
  const { video, revision } = recording;
  const before = { span, time: now() };
  await save(edits.map((edit) => ({ ...edit, video, revision })), description, async () => {
    const hasMoved = video !== recording.video || span !== before.span;
    await load(video);
    if (hasMoved) {
      setSpan(before.span);
      goToFrame(frames.frameAt(before.time));
    }
  });
  await load(video);
}

/** Replace an item, or null, by an event. Other hand labels change only if the user agrees. */
async function replace(item, event) {
  const isInTheWay = (other) =>
    other !== item && overlaps(other, event) && (other.label === event.label || !isMultiLabel());
  const others = ofKind("label").filter(isInTheWay);
  const text = `This ${event.label} overlaps ${counted(others.length, "coded bout")}.`;
  if (others.length > 0 && !(await ask({ title: "Overwrite the shared time?", text, choices: ["Overwrite"] }))) {
    showStatus("Not saved", "bad");
    draw();
    return;
  }

  const edits = item ? [editOf(item.kind === "label" ? "delete" : "reject", item)] : [];
  const joined = { ...event };
  for (const other of others) {
    if (other.label === event.label) {
      Object.assign(joined, { start: Math.min(joined.start, other.start), end: Math.max(joined.end, other.end) });
    } else {
      edits.push(editOf("delete", { ...intersection(event, other), label: other.label }));
    }
  }
  edits.push(editOf("add", joined, item?.kind === "suggestion" ? "suggestion" : ""));
  await saveEdits(edits, `${event.label}, ${clock(joined.start, 1)} to ${clock(joined.end, 1)}`);
  if (item) {
    selected = ofKind("label").find((other) => other.label === event.label && other.start === rounded(joined.start)) ??
      null;
    draw();
  }
}

/** Stop running bouts and save them. One that stops on its first frame is dropped. */
async function stopBouts(labels = [...running.keys()], time = recording && now()) {
  for (const label of labels) {
    const start = running.get(label);
    if (start !== time) {
      await replace(null, { label, start: Math.min(start, time), end: Math.max(start, time) });
    } else {
      showStatus(`Not saved: ${label} stopped on the frame where it started`, "bad");
    }
    running.delete(label);
    draw();
  }
}

function stopAtEnd() {
  const end = rounded(recording.seconds);
  enqueue(() => stopBouts([...running.keys()], end));
}

/** Return the playhead's position at the time of an input event, or undefined if a waiting command may move it. */
function momentOf(event) {
  if (!recording || (player.paused && !isPlayheadSettled())) {
    return undefined;
  }
  if (player.paused || player.readyState < player.HAVE_FUTURE_DATA) {
    return { video: recording.video, time: now() };
  }
  // A busy browser delivers the event late, while the video keeps playing.
  const delay = (performance.now() - event.timeStamp) / 1000;
  return { video: recording.video, time: snapped(player.currentTime - delay * player.playbackRate) };
}

/** Start or stop a bout. Starting one stops the others, unless several classes can be active at once. */
async function chooseClass(label, moment) {
  const time = timeOf(moment);
  selected = null;
  stopAt = Infinity;
  if (running.has(label)) {
    await stopBouts([label], time);
  } else if (state.point_classes.includes(label)) {
    await savePoint(label, time);
  } else {
    await stopBouts(isMultiLabel() ? [] : [...running.keys()], time);
    running.set(label, time);
    draw();
  }
}

async function savePoint(label, time) {
  await saveEdits([editOf("add", { label, start: time, end: time })], `${label} at ${clock(time, 1)}`);
  running.delete(label);
  draw();
}

/** Make a command that acts on the selected item. An item that has left the screen is only shown again. */
function onSelected(command) {
  return (...values) => selected && (isVisible(selected) ? command(selected, ...values) : select(selected));
}

async function decide(item, action, outcome) {
  await saveEdits([editOf(action, item, "suggestion")], `${item.label} ${outcome}`);
  selectNeighbor("suggestion", 1, item.start);
}

const accept = (item) => item.kind === "suggestion" && decide(item, "add", "accepted");

function remove(item) {
  return item.kind === "label"
    ? saveEdits([editOf("delete", item)], `${item.label} deleted`)
    : decide(item, "reject", "rejected");
}

async function relabel(item) {
  const options = state.classes.map((name) => new Option(name, name));
  const label = await askFor("Change the class of this bout", { label: "Class", value: item.label, options });
  return label && label !== item.label ? replace(item, { ...item, label }) : showStatus("Not changed");
}

/** Return the parts of an interval that lie outside sorted, disjoint `holes`, all of which overlap the interval. */
function without(interval, holes) {
  const starts = [interval.start, ...holes.map((hole) => hole.end)];
  const parts = starts.map((start, index) => ({ start, end: holes[index]?.start ?? interval.end }));
  return parts.filter((part) => part.start < part.end);
}

/** Return the time and classes that "done" refers to. Classes that were added later count only if the user says so. */
async function codedParts(interval) {
  const unscored = recording.skipped.filter((part) => overlaps(part, interval));
  const late = [...new Set(unscored.map((part) => part.label))];
  const everything = [{ ...interval, label: state.classes.join("|") }];
  if (late.length === 0) {
    return everything;
  }

  const choices = ["No, leave it unknown", "Yes, I coded it"];
  const text = `Part of this time was finished without ${late.join(", ")}. Have you gone back and coded that part?`;
  const answer = await ask({ title: "A class was added later", text, choices });
  if (answer?.choice !== choices[0]) {
    return answer ? everything : [];
  }
  return state.classes.flatMap((label) => {
    const holes = unscored.filter((part) => part.label === label);
    return without(interval, holes).map((part) => ({ ...part, label }));
  });
}

/** Mark the uncoded time in an interval as background, and return whether that was saved. Bouts do not change. */
async function markDone(interval) {
  if (running.size > 0) {
    throw new Error(`Stop the running bout first: ${[...running.keys()].join(", ")}.`);
  }
  const parts = interval.start < interval.end ? await codedParts(interval) : [];
  const isCovered = (item) => parts.some((part) => overlaps(item, part) && part.label.split("|").includes(item.label));
  const count = ofKind("suggestion").filter(isCovered).length;

  const times = `${clock(interval.start)} to ${clock(interval.end)}`;
  const question = {
    title: "Reject the open suggestions?",
    text: `${counted(count, "suggestion")} from ${times} will become background.`,
    choices: ["Mark as done"],
  };
  if (parts.length === 0 || (count > 0 && !(await ask(question)))) {
    return false;
  }
  await saveEdits(parts.map((part) => editOf("reviewed", part, span ? "uncertain" : "")), `${times} is done`);
  return true;
}

const doneUpToHere = (_key, _event, moment) => markDone({ start: span?.start ?? recording.start, end: timeOf(moment) });

async function finishRecording() {
  if (await markDone({ start: recording.start, end: recording.seconds })) {
    await nextRecording(1);
  }
}

async function finishSpan() {
  if (!span) {
    showStatus("J chooses a span. D marks everything up to here as done.");
  } else if (!isAllVisible(span)) {
    seek(span.start);
    reveal(span);
    showStatus("Press R again to mark this span as done");
  } else if (await markDone(span)) {
    await nextSpan();
  }
}

async function setSubject() {
  const subject = await askFor(recording.name, { label: "Subject", value: recording.subject });
  if (subject !== undefined) {
    setState(await write(`subject/${recording.video}`, { subject }));
    showStatus(`✓ Saved in the sheet: subject ${subject}`, "good");
    await open();
  }
}

function goToFrame(frame) {
  seekFrame(frame);
  followPlayhead();
}

async function askForFrame() {
  const validate = (text) => (/^(\d+:){0,2}\d+(\.\d*)?$/.test(text) ? "" : "Enter a frame number or a time.");
  const answer = await askFor("Go to", { label: "Frame number, or a time such as 1:23.5", validate });
  if (answer) {
    const value = answer.split(":").reduce((total, part) => 60 * total + Number(part), 0);
    goToFrame(/[:.]/.test(answer) ? frames.frameAt(value) : value);
  }
}

function step(direction, bySeconds) {
  if (bySeconds) {
    goToFrame(frames.frameAt(player.currentTime + 2 * direction));
  } else {
    player.pause();
    goToFrame(currentFrame() + direction);
  }
}

function changeSpeed(steps) {
  player.defaultPlaybackRate = SPEEDS[clamp(SPEEDS.indexOf(player.playbackRate) + steps, 0, SPEEDS.length - 1)];
  player.playbackRate = player.defaultPlaybackRate;
  drawPlayhead();
}

/** Zoom so that the time `anchor` stays where it is. */
function zoom(factor, anchor = player.currentTime) {
  const length = viewLength(factor * (view.end - view.start));
  setView(anchor + (((view.start + view.end) / 2 - anchor) * length) / (view.end - view.start), length);
}

function cancel() {
  if (running.size === 0 && !selected) {
    span = null;
  }
  running.clear();
  selected = null;
  showRegions(recording);
  draw();
}

function play() {
  if (hasEnded()) {
    seek(recording.start);
  }
  // The promise is rejected if the user pauses before playback starts.
  player.play().catch(() => {});
}

const togglePlayback = () => (player.paused ? play() : player.pause());

export function chooseRecording(video, interval = null) {
  chosenVideo = video;
  chosenSpan = interval;
}

async function open() {
  const find = (test) => state.recordings.find(test);
  const current = find(({ video }) => video === (chosenVideo || recording?.video));
  const sameFile = find(({ file_id }) => file_id === recording?.file_id);
  const entry = current ?? sameFile ?? find((other) => !isDone(other)) ?? state.recordings[0];
  chosenVideo = "";
  if (!entry) {
    showEmpty("Nothing to code", "All recordings are held out.");
    return;
  }
  showSection("recordings");
  visited = [];
  await load(entry.video);
  if (chosenSpan) {
    showSpan(chosenSpan);
    chosenSpan = null;
  }
}

/** @type {import("./types.d.ts").View} */
export const recordingsView = {
  kind: "recordings",
  open,
  refresh: open,
  close() {
    player.pause();
    return stopBouts();
  },
  chooseClass,
  momentOf,
  commands: [
    { keys: [" "], text: "play", run: togglePlayback, isUrgent: () => !player.paused || isPlayheadSettled() },
    {
      keys: ["ArrowLeft", "ArrowRight"],
      text: "frame",
      help: "one frame; with Shift, 2 s",
      isUrgent: isPlayheadSettled,
      run: (key, event) => step(key === "ArrowLeft" ? -1 : 1, event.shiftKey),
    },
    {
      keys: [",", "."],
      text: "speed",
      help: "slower, faster (0.25× to 8×)",
      isUrgent: isPlayheadSettled,
      run: (key) => changeSpeed(key === "," ? -1 : 1),
    },
    {
      keys: ["ArrowUp", "ArrowDown"],
      text: "select",
      help: "previous, next suggestion; with Shift, coded bout",
      run: (key, event) =>
        selectNeighbor(
          event.shiftKey || !recording.suggestions.length ? "label" : "suggestion",
          key === "ArrowUp" ? -1 : 1,
        ),
    },
    {
      keys: ["Enter"],
      text: "accept",
      help: "accept the selected suggestion",
      run: onSelected(accept),
      isOffered: isUnblinded,
    },
    {
      keys: ["x"],
      aliases: ["Delete", "Backspace"],
      text: "reject, delete",
      help: "reject the suggestion, or delete the bout",
      run: onSelected(remove),
    },
    {
      keys: ["i", "o"],
      help: "move the selected bout's start, end here",
      run: onSelected((item, key) =>
        replace(item, { ...item, ...withEdge(item, key === "i" ? "start" : "end", now()) })
      ),
    },
    { keys: ["e"], help: "change the selected bout's class", run: onSelected(relabel) },
    {
      keys: ["p"],
      help: "save the running bout as a point event",
      run: () => running.size > 0 && savePoint(...[...running].at(-1)),
    },
    { keys: ["Escape"], help: "discard the running bout, deselect", run: cancel },
    { keys: ["d"], help: "done up to here: uncoded time becomes background", button: "done", run: doneUpToHere },
    { keys: ["f"], help: "finish this recording, open the next", button: "finish", run: finishRecording },
    { keys: ["j"], text: "most informative span", run: nextSpan, isOffered: isUnblinded },
    { keys: ["r"], help: "this span is done, go to the next", run: finishSpan, isOffered: isUnblinded },
    {
      keys: ["PageUp", "PageDown"],
      help: "previous, next recording",
      run: (key) => nextRecording(key === "PageUp" ? -1 : 1),
    },
    { keys: ["g"], help: "go to a frame or time", run: askForFrame },
    {
      keys: ["+", "-"],
      aliases: ["="],
      help: "zoom in, out (or use the mouse wheel)",
      run: (key) => zoom(key === "-" ? 2 : 0.5),
    },
    { keys: ["m"], help: "sound on, off", run: () => (player.muted = !player.muted) },
    { keys: ["s"], help: "set the subject", button: "subject", run: setSubject, isOffered: isUnblinded },
    {
      keys: ["b"],
      help: "draw regions",
      button: "draw-regions",
      isOffered: isUnblinded,
      run: () => stopBouts().then(() => showRegions(recording, true)),
    },
  ],
};

for (const command of recordingsView.commands.filter(({ button }) => button)) {
  Object.assign(byId(command.button), { title: command.help, onclick: () => enqueue(command.run) });
}
player.onplay = followPlayhead;
player.onpause = followPlayhead;
player.onvolumechange = followPlayhead;
player.onended = stopAtEnd;
player.onclick = togglePlayback;
byId("play").onclick = togglePlayback;
byId("slower").onclick = () => changeSpeed(-1);
byId("faster").onclick = () => changeSpeed(1);
window.addEventListener("resize", () => recording && draw());
window.addEventListener("beforeunload", (event) => running.size > 0 && event.preventDefault());
document.addEventListener("regionschange", () => enqueue(open));
menu.onchange = () => {
  const video = menu.value;
  menu.blur();
  enqueue(() => load(video));
};
byId("axis").onpointerdown = (down) => {
  seek(timeAt(down));
  window.onpointermove = (move) => move.buttons && seek(timeAt(move));
  window.onpointerup = () => (window.onpointermove = null);
};
byId("recordings").onwheel = (event) => {
  if (!(event.target instanceof Element && event.target.closest(".lane, #axis"))) {
    return;
  }
  event.preventDefault();
  const length = view.end - view.start;
  if (Math.abs(event.deltaX) > Math.abs(event.deltaY)) {
    setView(view.start + length * (0.5 + event.deltaX / 1000), length);
  } else {
    zoom(Math.exp(event.deltaY / 400), timeAt(event));
  }
};
minimap.onclick = (event) => {
  const time = recording.start + (event.offsetX / minimap.clientWidth) * recording.duration;
  goToFrame(frames.frameAt(time));
};
