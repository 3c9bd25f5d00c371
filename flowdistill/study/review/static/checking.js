// The Check view of recordings: play each of the model's suggestions, and accept, correct or reject it with one key.
// The suggestions of the whole study come in a shuffled order, and nothing on the page says whose they are.
// They are followed by the unfamiliar spans, which the model cannot score. These stay unobserved unless they are coded.

import {
  byId,
  colored,
  counted,
  dropWaitingCommands,
  element,
  enqueue,
  fillTable,
  get,
  isMultiLabel,
  percent,
  showEmpty,
  showSection,
  showStatus,
  state,
} from "./common.js";
import { save } from "./edits.js";
import { frameClock, openRecording } from "./player.js";
import { chooseRecording } from "./recordings.js";

/** @typedef {import("./types.d.ts").Item} Item */
/** @typedef {import("./types.d.ts").Suggestion} Suggestion */
/** @typedef {import("./types.d.ts").UncheckedRecording} UncheckedRecording */

const SPEEDS = [0.25, 0.5, 1, 1.5, 2, 4];
// The estimate assumes this much time for each decision, until the user's own pace is known.
const DECISION_SECONDS = 2;
const MIN_TIMED_DECISIONS = 5;
// The bar shows at least this much time around a suggestion.
const MARGIN_SECONDS = 2;

// One player shows the current suggestion, while the other loads the next.
const players = [...byId("check-frame").querySelectorAll("video")];
/** @type {Map<HTMLVideoElement, {video?: string, order?: string, ready: Promise<unknown>}>} */
const contents = new Map(players.map((video) => [video, { ready: Promise.resolve() }]));
let player = players[0];

/** @type {Map<string, UncheckedRecording>} */
const recordings = new Map();
let contextSeconds = 0;
let speed = 1;
/** @type {Suggestion} */
let current = null;
// The bout as it will be saved, and any earlier bouts that the user has found in the same suggestion.
let draft = { start: 0, end: 0 };
/** @type {Item[]} */
let earlierBouts = [];
let view = { start: 0, end: 1 };
let isLooping = false;
let shownAt = 0;
// The time that each decision took, relative to its estimate.
const paces = [];
// The unfamiliar spans that were left unobserved. That changes no label, so they return when the page is reloaded.
const skipped = new Set();

const clamp = (value, low, high) => Math.max(low, Math.min(value, high));
const rounded = (seconds) => Math.round(1000 * seconds) / 1000;
const recordingOf = (suggestion) => recordings.get(suggestion.video);
const frames = () => frameClock(recordingOf(current));
const offsetOf = (time) => `${(100 * (time - view.start)) / (view.end - view.start)}%`;
const isUnfamiliar = (item) => item.label === "";

/** Return the open suggestions or unfamiliar spans. The server's order is random, but the same in every session. */
function openItems(kind) {
  const items = [...recordings.values()].flatMap((recording) => recording[kind]);
  return items.filter(({ order }) => !skipped.has(order)).sort((one, other) => (one.order < other.order ? -1 : 1));
}

const queue = () => [...openItems("suggestions"), ...openItems("unfamiliar")];
const uncheckedVideos = () => [...recordings.values()].filter((one) => !one.is_checked).map((one) => one.video);

function describeQueue() {
  const numSuggestions = openItems("suggestions").length;
  const numSpans = openItems("unfamiliar").length;
  const suggestions = numSuggestions || !numSpans ? [counted(numSuggestions, "suggestion")] : [];
  const spans = numSpans ? [counted(numSpans, "unfamiliar span")] : [];
  return [...suggestions, ...spans].join(" and ");
}

/** Return an interval with its context, within the trial. */
function padded(interval, recording, seconds = contextSeconds) {
  return {
    start: Math.max(recording.start, interval.start - seconds),
    end: Math.min(recording.seconds, interval.end + seconds),
  };
}

function clipSeconds(suggestion) {
  const clip = padded(suggestion, recordingOf(suggestion));
  return clip.end - clip.start;
}

const expectedSeconds = (suggestion) => clipSeconds(suggestion) / speed + DECISION_SECONDS;
const sum = (values) => values.reduce((total, value) => total + value, 0);

function secondsLeft(suggestions) {
  // The median ignores breaks.
  const pace = paces.length < MIN_TIMED_DECISIONS ? 1 : paces.toSorted((a, b) => a - b)[Math.floor(paces.length / 2)];
  return pace * sum(suggestions.map(expectedSeconds));
}

function duration(seconds) {
  if (seconds < 90) {
    return `${Math.round(seconds)} s`;
  }
  return seconds < 5400 ? `${Math.round(seconds / 60)} min` : `${(seconds / 3600).toFixed(1)} h`;
}

/** Load a suggestion's first frame into a player, unless it is there already. */
function prepare(video, suggestion) {
  const previous = contents.get(video);
  if (previous.order === suggestion.order) {
    return previous.ready;
  }
  const recording = recordingOf(suggestion);
  const ready = previous.ready.catch(() => {}).then(async () => {
    if (previous.video !== recording.video) {
      await openRecording(video, recording);
    }
    video.currentTime = padded(suggestion, recording).start;
  });
  contents.set(video, { video: recording.video, order: suggestion.order, ready });
  return ready;
}

function bar(className, interval, ...children) {
  const node = element("div", className, ...children);
  node.style.left = offsetOf(interval.start);
  node.style.width = offsetOf(view.start + interval.end - interval.start);
  return node;
}

function draw() {
  const recording = recordingOf(current);
  const time = player.currentTime;
  // The bar grows with the bout, so that an end can be followed as far as it goes.
  const wanted = padded({ start: Math.min(draft.start, time), end: Math.max(draft.end, time) }, recording);
  view = { start: Math.min(view.start, wanted.start), end: Math.max(view.end, wanted.end) };

  const handles = ["start", "end"].map((edge) => {
    const handle = element("div", "handle");
    handle.dataset.edge = edge;
    return handle;
  });
  const bouts = isUnfamiliar(current) ? [] : [
    colored(bar("event suggestion", current), current.label),
    ...earlierBouts.map((bout) => colored(bar("event accepted", bout), bout.label)),
    colored(bar("event", draft, ...handles), current.label),
  ];
  byId("check-lane").replaceChildren(bar("annotated", current.limits), ...bouts);
  byId("check-length").textContent = draft.start < draft.end ? `${(draft.end - draft.start).toFixed(2)} s` : "point";
  drawPlayhead();
}

function drawPlayhead() {
  byId("checking").style.setProperty("--playhead", offsetOf(player.currentTime));
  // The label lights up during the bout, so that the user can judge its ends without looking away from the video.
  const slack = draft.start < draft.end ? 0 : 0.1;
  const isInside = draft.start - slack <= player.currentTime && player.currentTime < draft.end + slack;
  byId("check-label").classList.toggle("predicted", !isInside || isUnfamiliar(current));
}

function drawProgress() {
  const left = `${describeQueue()} left, about ${duration(secondsLeft(queue()))}`;
  byId("check-progress").textContent = speed === 1 ? left : `${left} at ${speed}×`;
}

function drawChoices() {
  const isSpan = isUnfamiliar(current);
  colored(byId("check-label"), current.label).textContent = isSpan ? "unfamiliar video" : current.label;
  byId("check-hint").textContent = isSpan
    ? "The model cannot score this span."
    : "The key of another class relabels the bout.";
  byId("check-reject").firstChild.textContent = isSpan ? "Leave unobserved " : "Reject ";
  byId("check-accept").firstChild.textContent = isSpan ? "Code by hand " : "Accept ";
}

function followPlayhead() {
  if (!current || !isLooping) {
    return;
  }
  const clip = padded(draft, recordingOf(current));
  if (player.currentTime >= clip.end || player.ended) {
    player.currentTime = clip.start;
    play();
  }
  drawPlayhead();
}

function play() {
  isLooping = true;
  player.playbackRate = speed;
  // The promise is rejected if the user moves on before playback starts.
  player.play().catch(() => {});
}

function pause() {
  isLooping = false;
  player.pause();
}

function animate() {
  followPlayhead();
  if (current) {
    requestAnimationFrame(animate);
  }
}

/** Darken everything but the recording's region. Its name could reveal the treatment, so it is not shown. */
function drawRegion({ size, box }) {
  byId("check-frame").style.setProperty("--aspect", String(size[0] / size[1]));
  byId("check-region").hidden = !box;
  ["left", "top", "width", "height"].forEach((side, index) => {
    byId("check-region").style[side] = box ? `${(100 * box[index]) / size[index % 2]}%` : "";
  });
}

/** Play the first open suggestion, or the one with the given `order`, and start to load the one after it. */
async function showNext(order = "") {
  pause();
  const suggestions = queue();
  const next = suggestions.find((suggestion) => suggestion.order === order) ?? suggestions[0];
  if (!next) {
    return open();
  }

  const wasShowing = current !== null;
  const changesKeys = !wasShowing || isUnfamiliar(current) !== isUnfamiliar(next);
  player = players.find((video) => contents.get(video).order === next.order) ?? players.find((one) => one !== player);
  await prepare(player, next);
  current = next;
  draft = { start: next.start, end: next.end };
  earlierBouts = [];
  view = padded(next, recordingOf(next), Math.max(MARGIN_SECONDS, (next.end - next.start) / 4));
  shownAt = performance.now();

  showSection("checking");
  players.forEach((video) => video.classList.toggle("waiting", video !== player));
  drawChoices();
  drawRegion(recordingOf(next));
  draw();
  drawProgress();
  play();
  if (!wasShowing) {
    animate();
  }
  if (changesKeys) {
    document.dispatchEvent(new Event("viewchange"));
  }
  dropWaitingCommands();

  // The player that was just used is somewhere in the middle of its clip.
  const spare = players.find((video) => video !== player);
  contents.get(spare).order = "";
  const following = suggestions.find((suggestion) => suggestion !== next);
  if (following) {
    // A failure is reported when it is that suggestion's turn.
    prepare(spare, following).catch(() => {});
  }
}

/** Fetch the open suggestions of one recording, or of all. */
async function load(video = "") {
  const checking = await get("checking", video ? { video } : {});
  video ? recordings.delete(video) : recordings.clear();
  checking.recordings.forEach((recording) => recordings.set(recording.video, recording));
  contextSeconds = checking.context_seconds;
  return checking;
}

/** Return the request to mark a recording as checked. The server grants it once no suggestion is left there. */
const finishEdit = (video) => ({ action: "checked", video });

/** Save the bouts that the current suggestion turned out to show, and go on to the next one. */
async function decide(bouts, description) {
  const suggestion = current;
  const { video, revision } = recordingOf(suggestion);
  const editOf = (action, { label, start, end }) => {
    const times = { start: rounded(start), end: rounded(end) };
    return { action, label, ...times, video, revision, reason: "suggestion", multi_label: isMultiLabel() };
  };
  const isUnchanged = bouts.length === 1 && ["label", "start", "end"].every((key) => bouts[0][key] === suggestion[key]);
  const edits = [...(isUnchanged ? [] : [editOf("reject", suggestion)]), ...bouts.map((bout) => editOf("add", bout))];
  // Recordings in which the model found nothing count as checked once the whole study has been.
  const isLast = openItems("suggestions").length === 1;
  edits.push(...(isLast ? uncheckedVideos() : [video]).map(finishEdit));

  const reload = async (order) => {
    await load(isLast ? "" : video);
    if (location.hash === "#suggestions") {
      await showNext(order);
    }
  };
  const pace = (performance.now() - shownAt) / 1000 / expectedSeconds(suggestion);
  await save(edits, description, () => reload(suggestion.order), () => reload());
  paces.push(pace);
  await reload();
}

function accept(label = current.label) {
  const isState = state.counts.get(label) > 0 && !state.point_classes.includes(label);
  if (label !== current.label && isState && draft.start === draft.end) {
    return showStatus(`${label} needs a duration. Code that bout in the Recordings view, and reject this point`, "bad");
  }
  // A single bout with a duration would turn a class of point events into one of states.
  const bout = { label, start: draft.start, end: state.point_classes.includes(label) ? draft.start : draft.end };
  return decide([...earlierBouts, bout], label === current.label ? `${label} accepted` : `now ${label}`);
}

const reject = () =>
  decide(earlierBouts, earlierBouts.length ? `${current.label} accepted` : `${current.label} rejected`);

/** Open the current unfamiliar span in the Recordings view. */
function codeByHand() {
  chooseRecording(current.video, current);
  location.hash = "#recordings";
}

function leaveUnobserved() {
  skipped.add(current.order);
  return showNext();
}

/** Keep the bout up to its adjusted end, and go on with the rest of the suggestion. */
function split() {
  if (draft.end >= current.end) {
    return showStatus("First press O where the first bout ends", "bad");
  }
  earlierBouts.push({ label: current.label, ...draft });
  draft = { start: draft.end, end: current.end };
  draw();
}

/** Move an end of the bout. It cannot enter time that somebody has already coded. */
function moveEdge(edge, time) {
  const frameSeconds = 1 / recordingOf(current).fps;
  const earliest = earlierBouts.at(-1)?.end ?? current.limits.start;
  const moment = clamp(rounded(frames().timeOf(frames().frameAt(time))), earliest, current.limits.end);
  if (current.start === current.end) {
    draft = { start: moment, end: moment };
  } else if (edge === "start") {
    const start = Math.min(moment, current.limits.end - frameSeconds);
    draft = { start, end: Math.max(draft.end, start + frameSeconds) };
  } else {
    const end = Math.max(moment, earliest + frameSeconds);
    draft = { start: Math.min(draft.start, end - frameSeconds), end };
  }
  draw();
}

function seekFrame(number) {
  pause();
  const clock = frames();
  const recording = recordingOf(current);
  const frame = clamp(number, clock.frameAt(recording.start), clock.count);
  // At a frame's edge, rounding would decide which frame the browser shows.
  player.currentTime = (clock.timeOf(frame) + clock.timeOf(frame + 1)) / 2;
  draw();
}

const seek = (time) => seekFrame(frames().frameAt(time));

function step(direction, bySeconds) {
  return bySeconds ? seek(player.currentTime + direction) : seekFrame(frames().frameAt(player.currentTime) + direction);
}

function changeSpeed(steps) {
  speed = SPEEDS[clamp(SPEEDS.indexOf(speed) + steps, 0, SPEEDS.length - 1)];
  player.playbackRate = speed;
  drawProgress();
}

/** Format the 95% Wilson interval of a proportion. */
function wilsonInterval(count, total) {
  const z = 1.96;
  const center = (count + z ** 2 / 2) / (total + z ** 2);
  const margin = (z * Math.sqrt((count * (total - count)) / total + z ** 2 / 4)) / (total + z ** 2);
  return `95% CI ${percent(center - margin)} to ${percent(center + margin)}`;
}

/** Say how long checking will take, and how many of the bouts it should find. */
function showForecast({ recalls, obstacle }) {
  const suggestions = queue();
  const watched = sum(suggestions.map(clipSeconds));
  const unscored = sum([...recordings.values()].map((recording) => recording.unscored_seconds));
  byId("forecast-title").textContent = `${describeQueue()}, about ${duration(secondsLeft(suggestions))}`;
  const pace = paces.length < MIN_TIMED_DECISIONS ? `allows ${DECISION_SECONDS} s for each decision` : "uses your pace";
  byId("forecast-time").textContent = suggestions.length
    ? `You will watch ${duration(watched)} of the ${duration(unscored)} that nobody has coded ` +
      `(${percent(watched / unscored)}). The estimate ${pace}. You can stop at any time, and resume later.`
    : `The model suggests nothing more in ${
      counted(uncheckedVideos().length, "recording")
    }. You can mark them as checked.`;

  const found = sum(recalls.map((recall) => recall.num_found));
  const total = sum(recalls.map((recall) => recall.num_bouts));
  byId("forecast-recall").textContent = total
    ? `Checking should find about ${percent(found / total)} of the bouts (${wilsonInterval(found, total)}), ` +
      `if the rest resembles the time that was coded by hand. There, held-out suggestions led to ${found} of ${
        counted(total, "bout")
      }.`
    : "There is no held-out hand coding yet, so nobody can say how many bouts the suggestions miss.";
  byId("forecast-caveat").textContent = obstacle && `New subjects may do worse. ${obstacle}`;
  const rows = recalls.filter((recall) => recall.num_bouts).map(({ label, num_found, num_bouts }) => [
    element("span", "", colored(element("span", "swatch"), label), label),
    `${num_found} of ${num_bouts}`,
    percent(num_found / num_bouts),
  ]);
  fillTable(byId("forecast-table"), ["Class", "Found", "Recall"], rows);
  byId("forecast-table").hidden = rows.length === 0;
  byId("check-start").firstChild.textContent = suggestions.length ? "Start " : "Mark as checked ";
  showSection("forecast");
}

async function start() {
  if (openItems("suggestions").length === 0 && uncheckedVideos().length > 0) {
    await save(
      uncheckedVideos().map(finishEdit),
      "marked as checked",
      () => location.hash === "#suggestions" && open(),
    );
    await load();
  }
  await showNext();
}

function close() {
  pause();
  current = null;
  contents.forEach((content) => (content.order = ""));
}

async function open() {
  close();
  document.dispatchEvent(new Event("viewchange"));
  const checking = await load();
  if (!checking.has_model) {
    showEmpty("No suggestions yet", "Code some recordings by hand, and press T to train a model.");
  } else if (uncheckedVideos().length === 0 && queue().length === 0) {
    showEmpty("All suggestions are checked", "Press V to see the results.");
  } else {
    showForecast(checking);
    const [first] = queue();
    if (first) {
      prepare(player, first).catch(() => {});
    }
  }
}

const isPlaying = () => current !== null;
const showsSuggestion = () => isPlaying() && !isUnfamiliar(current);
const showsUnfamiliar = () => isPlaying() && isUnfamiliar(current);

/** @type {import("./types.d.ts").View} */
export const checkingView = {
  kind: "recordings",
  open,
  refresh: open,
  close,
  chooseClass: (label) => showsSuggestion() && accept(label),
  commands: [
    { keys: ["Enter"], text: "start", run: start, isOffered: () => !isPlaying() },
    { keys: ["Enter"], text: "code by hand", run: codeByHand, isOffered: showsUnfamiliar },
    { keys: ["x"], text: "leave unobserved", run: leaveUnobserved, isOffered: showsUnfamiliar },
    ...[
      {
        keys: ["Enter"],
        text: "accept",
        help: "accept; the key of a class accepts as that class",
        run: () => accept(),
        isOffered: showsSuggestion,
      },
      { keys: ["x"], aliases: ["Delete", "Backspace"], text: "reject", run: reject, isOffered: showsSuggestion },
      { keys: [" "], text: "pause", help: "pause, play", run: () => (isLooping ? pause() : play()) },
      {
        keys: ["ArrowLeft", "ArrowRight"],
        text: "frame",
        help: "one frame; with Shift, 1 s",
        run: (key, event) => step(key === "ArrowLeft" ? -1 : 1, event.shiftKey),
      },
      {
        keys: ["ArrowUp", "ArrowDown"],
        help: "go to the start, the end of the bout",
        run: (key) => seek(key === "ArrowUp" ? draft.start : draft.end),
      },
      {
        keys: ["i", "o"],
        text: "start, end here",
        help: "move the bout's start, end here",
        run: (key) => moveEdge(key === "i" ? "start" : "end", player.currentTime),
        isOffered: showsSuggestion,
      },
      {
        keys: ["a"],
        help: "keep this bout, and mark another in the rest of the suggestion",
        run: split,
        isOffered: showsSuggestion,
      },
      { keys: [",", "."], text: "speed", help: "slower, faster", run: (key) => changeSpeed(key === "," ? -1 : 1) },
      { keys: ["m"], help: "sound on, off", run: () => players.forEach((video) => (video.muted = !video.muted)) },
    ].map((command) => ({ isOffered: isPlaying, ...command })),
  ],
};

byId("check-start").onclick = () => enqueue(start);
byId("check-accept").onclick = () => enqueue(() => (showsUnfamiliar() ? codeByHand() : accept()));
byId("check-reject").onclick = () => enqueue(() => (showsUnfamiliar() ? leaveUnobserved() : reject()));
byId("check-frame").onclick = () => (isLooping ? pause() : play());
byId("check-lane").onpointerdown = (down) => {
  const edge = down.target instanceof HTMLElement && down.target.dataset.edge;
  const box = byId("check-lane").getBoundingClientRect();
  const { start, end } = view;
  const follow = (event) => {
    const time = start + clamp((event.clientX - box.left) / box.width, 0, 1) * (end - start);
    seek(time);
    if (edge) {
      moveEdge(edge, time);
    }
  };
  follow(down);
  window.onpointermove = follow;
  window.onpointerup = () => (window.onpointermove = null);
};
