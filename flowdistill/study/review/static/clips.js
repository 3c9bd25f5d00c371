// The Label and Check views: a grid of looping clips.

import {
  byId,
  colored,
  counted,
  dropWaitingCommands,
  element,
  enqueue,
  get,
  isMultiLabel,
  NO_CLASS,
  request,
  showEmpty,
  showSection,
  state,
} from "./common.js";
import { save } from "./edits.js";

const NUM_COLUMNS = 4;
const PAGE_SIZE = 12;
// Browsers open six connections to a server. Previews must leave some free for edits.
const NUM_DOWNLOADS = 3;
// The longest preview that the server makes. A longer clip is shown part by part.
const PART_SECONDS = 30;
const MAX_CONFUSIONS = 100;
const REASONS = { typical: "typical of a cluster", uncertain: "uncertain", random: "random sample" };

const grid = byId("grid");
const classFilter = byId("class-filter", HTMLSelectElement);
const confusionFilter = byId("confusion-filter", HTMLSelectElement);
/** @type {{view: string, clips: object[], offset?: number, total?: number, title?: string, hint?: string}} */
let page = { view: "", clips: [], offset: 0, total: 0 };
let current = 0;
// All labeled clips in the order of Check, and those among them that pass its filters.
let suspects = [];
let matches = [];

function chipsOf(labels, className, suffix = "") {
  return (labels.length > 0 ? labels : ["no class"]).map((label) => {
    const node = colored(element("span", `chip name ${className}`, label + suffix), label);
    node.title = label;
    return node;
  });
}

function captionOf(clip) {
  const chips = element("div", "chips");
  const lines = [chips];
  if (clip.labels) {
    chips.append(page.view === "check" ? element("span", "owner", "Your label") : "", ...chipsOf(clip.labels, ""));
  } else if (clip.done) {
    chips.append(page.view === "label" ? "skipped" : "label removed");
  }
  if (page.view === "check") {
    lines.push(
      element("div", "chips", element("span", "owner", "Model says"), ...chipsOf(clip.prediction, "predicted")),
    );
  } else if (!clip.done) {
    chips.append(...(clip.prediction ? chipsOf(clip.prediction, "predicted", "?") : ["unlabeled"]));
  }
  if (clip.done) {
    chips.append(element("span", "saved", "✓"));
  }
  const file = element("div", "file name", clip.name);
  file.title = [clip.name, REASONS[clip.reason]].filter(Boolean).join("\n");
  return element("figcaption", "", ...lines, file);
}

function draw() {
  page.clips.forEach((clip, index) => {
    const tile = grid.children[index];
    tile.classList.toggle("current", index === current);
    tile.classList.toggle("done", Boolean(clip.done));
    tile.querySelector("figcaption").replaceWith(captionOf(clip));
  });
}

/** Play the part of a tile's clip that begins at `offset` seconds, and offer the next one if there may be more. */
async function showPart(tile, offset) {
  const video = tile.querySelector("video");
  const button = tile.querySelector(".part");
  tile.ariaBusy = "true";
  try {
    const response = await request(`previews/${tile.dataset.video}?offset=${offset}`);
    const blob = await response.blob();
    if (blob.size === 0) {
      throw new Error("This clip has no frames.");
    }
    if (tile.isConnected) {
      URL.revokeObjectURL(video.src);
      video.src = URL.createObjectURL(blob);
    }
  } catch (error) {
    // After the last part comes the first.
    return offset > 0 ? await showPart(tile, 0) : tile.append(element("p", "problem", error.message));
  } finally {
    tile.ariaBusy = "false";
  }
  video.ondurationchange = () => {
    button.hidden = offset === 0 && !(video.duration > PART_SECONDS - 0.5);
    button.textContent = `${offset}–${Math.round(offset + video.duration)} s · next part`;
  };
  button.onclick = () => showPart(tile, offset + PART_SECONDS);
}

async function downloadPreviews(waiting) {
  while (waiting.length > 0 && waiting[0].isConnected) {
    await showPart(waiting.shift(), 0);
  }
}

function createTile(clip, index) {
  const video = Object.assign(document.createElement("video"), {
    autoplay: true,
    loop: true,
    muted: true,
    playsInline: true,
  });
  const part = Object.assign(element("button", "part"), { hidden: true });
  const tile = element("figure", "tile", video, part, element("figcaption", ""));
  tile.dataset.video = clip.video;
  tile.onclick = () => enqueue(() => moveTo(index));
  tile.ondblclick = toggleZoom;
  return tile;
}

function clear() {
  for (const video of grid.querySelectorAll("video")) {
    URL.revokeObjectURL(video.src);
    video.removeAttribute("src");
    video.load();
  }
  grid.replaceChildren();
  page = { view: "", clips: [], offset: 0, total: 0 };
}

function showPage(newPage) {
  clear();
  page = newPage;
  current = 0;
  const isCheck = page.view === "check";
  showSection("clips");
  byId("filters").hidden = !isCheck;
  byId("previous-page").hidden = !isCheck;
  byId("previous-page", HTMLButtonElement).disabled = page.offset === 0;
  byId("next-page").hidden = !isCheck;
  byId("next-page", HTMLButtonElement).disabled = page.offset + PAGE_SIZE >= page.total;
  byId("clips-title").replaceChildren(element("b", "", page.title), ` ${page.hint}`);
  grid.append(...page.clips.map(createTile));
  draw();
  const waiting = [...grid.children];
  for (let download = 0; download < NUM_DOWNLOADS; download += 1) {
    downloadPreviews(waiting);
  }
}

async function load(url) {
  grid.ariaBusy = "true";
  try {
    return await get(url, { size: PAGE_SIZE });
  } finally {
    grid.ariaBusy = "false";
    dropWaitingCommands();
  }
}

async function loadBatch() {
  const clips = await load("batch");
  if (clips.length === 0) {
    clear();
    showEmpty(
      "Every clip has a label",
      "Retrain, then look for wrong labels under Check. To label more, add videos to your folder and retrain.",
    );
    return;
  }
  let title = "Typical clips.";
  let hint = state.classes.length
    ? "They represent the part of your data that has no labels yet."
    : "Press N to name the class of the first one.";
  if (clips.some((clip) => clip.reason === "uncertain")) {
    title = "Uncertain clips.";
    hint = "The model learns most from these. Dashed names are its suggestions.";
  }
  showPage({ view: "label", clips, title, hint });
}

const namesOf = (labels) => [...labels].sort().join(", ") || "no class";
const confusionOf = (clip) => `${namesOf(clip.labels)} → ${namesOf(clip.prediction)}`;

function fillFilters() {
  const counts = new Map();
  for (const clip of suspects.filter(({ labels, prediction }) => namesOf(labels) !== namesOf(prediction))) {
    counts.set(confusionOf(clip), (counts.get(confusionOf(clip)) ?? 0) + 1);
  }
  const confusions = [...counts].sort((one, other) => other[1] - one[1]).slice(0, MAX_CONFUSIONS);
  classFilter.replaceChildren(
    new Option("All classes", ""),
    ...state.classes.map((name) => new Option(name, name)),
  );
  confusionFilter.replaceChildren(
    new Option("All confusions", ""),
    ...confusions.map(([text, count]) => new Option(`${text} (${count})`, text)),
  );
}

function applyFilters() {
  const label = classFilter.value;
  const confusion = confusionFilter.value;
  const labeled = suspects.filter((clip) => clip.labels);
  matches = labeled.filter((clip) =>
    (!label || clip.labels.includes(label)) && (!confusion || confusionOf(clip) === confusion)
  );
  showSuspects(0);
}

function showSuspects(offset) {
  const clips = matches.slice(offset, offset + PAGE_SIZE);
  const total = matches.length;
  const title = total ? `${offset + 1}–${offset + clips.length} of ${counted(total, "label")}.` : "No clip matches.";
  showPage({ view: "check", clips, offset, total, title, hint: total ? "Most doubtful first." : "" });
  dropWaitingCommands();
}

async function loadSuspects() {
  suspects = await load("check");
  if (suspects.length === 0) {
    clear();
    showEmpty(
      "Nothing to check",
      "Label clips of at least two classes. The labels that the model doubts most then appear here.",
    );
    return;
  }
  fillFilters();
  applyFilters();
}

function nextSuspects() {
  if (page.offset + PAGE_SIZE < page.total) {
    showSuspects(page.offset + PAGE_SIZE);
  }
}

function moveTo(index) {
  current = Math.max(0, Math.min(index, page.clips.length - 1));
  draw();
}

async function advance() {
  const undecided = page.clips.flatMap((clip, index) => (clip.done ? [] : [index]));
  if (undecided.length > 0) {
    moveTo(undecided.find((index) => index > current) ?? undecided[0]);
  } else {
    await (page.view === "label" ? loadBatch() : nextSuspects());
  }
}

/** Save a decision about the current clip. `labels` is null if it is left without a label. */
async function decide(action, labels, description, source = "") {
  const clip = page.clips[current];
  const position = { page, current };
  const before = { labels: clip.labels, done: clip.done, revision: clip.revision };
  const after = { labels, done: true, revision: 0 };
  const restore = (fields) => {
    Object.assign(clip, fields);
    if (location.hash === `#${position.page.view}`) {
      if (page !== position.page) {
        showPage(position.page);
      }
      moveTo(position.current);
    }
  };

  const label = labels ? labels.join("|") || NO_CLASS : "";
  const edit = { action, video: clip.video, revision: clip.revision, label, reason: clip.reason, source };
  try {
    after.revision = await save([edit], description, () => restore(before), () => restore(after));
  } catch (error) {
    // The selection has not advanced, so each waiting key would label the wrong clip.
    dropWaitingCommands();
    throw error;
  }
  Object.assign(clip, after);
  draw();
}

const setLabels = (labels, source = "") => decide("label", labels, labels.join(", ") || "no class", source);

/** Make a command that acts on the current clip and then moves on, unless it returns false. */
function onClip(command) {
  return async (...values) => {
    const clip = page.clips[current];
    if (clip && (await command(clip, ...values)) !== false) {
      await advance();
    }
  };
}

const chooseClass = onClip(async (clip, name) => {
  if (!isMultiLabel()) {
    return setLabels([name]);
  }
  const labels = clip.labels ?? [];
  await setLabels(labels.includes(name) ? labels.filter((label) => label !== name) : [...labels, name]);
  return false;
});

const accept = onClip((clip) => {
  const labels = clip.labels ?? clip.prediction;
  return clip.done || (labels ? setLabels(labels, clip.labels ? "" : "accepted") : false);
});
const skip = onClip((
  clip,
) => (clip.labels ? decide("unlabel", null, "label removed") : decide("skip", null, "skipped")));
const toggleZoom = () => grid.classList.toggle("zoomed");

const sharedCommands = [
  { keys: ["-"], text: "no class", run: onClip(() => setLabels([])), isOffered: isMultiLabel },
  { keys: [" "], text: "enlarge", run: toggleZoom },
  {
    keys: ["ArrowLeft", "ArrowRight", "ArrowUp", "ArrowDown"],
    text: "move",
    run: (key) =>
      moveTo(current + { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -NUM_COLUMNS, ArrowDown: NUM_COLUMNS }[key]),
  },
];

export const labelView = {
  kind: "clips",
  open: loadBatch,
  close: clear,
  chooseClass,
  commands: [
    { keys: ["Enter"], text: "accept", run: accept },
    { keys: ["s"], text: "skip", run: skip },
    ...sharedCommands,
  ],
};

export const checkView = {
  kind: "clips",
  open: loadSuspects,
  close: clear,
  chooseClass,
  commands: [
    { keys: ["Enter"], text: "keep the label", run: accept },
    { keys: ["p"], text: "use the prediction", run: onClip((clip) => setLabels(clip.prediction, "accepted")) },
    { keys: ["x"], text: "remove the label", run: onClip(() => decide("unlabel", null, "label removed")) },
    { keys: ["s"], text: "skip", run: () => (current + 1 < page.clips.length ? moveTo(current + 1) : nextSuspects()) },
    ...sharedCommands,
  ],
};

byId("next-page").onclick = () => enqueue(nextSuspects);
byId("previous-page").onclick = () => enqueue(() => showSuspects(page.offset - PAGE_SIZE));
for (const [filter, other] of [[classFilter, confusionFilter], [confusionFilter, classFilter]]) {
  filter.onchange = () => {
    other.value = "";
    filter.blur();
    enqueue(applyFilters);
  };
}
