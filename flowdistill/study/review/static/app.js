// The entry point of the page. It dispatches keys to the current view and loads the run.

import { classOfKey } from "./classes.js";
import { byId, element, enqueue, get, request, setState, state } from "./common.js";
import { redo, undo } from "./edits.js";
import { followTraining, retrain } from "./model.js";
import { isOffered, navigate, openView, view } from "./views.js";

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

const checkHash = () => (state.kind === "clips" ? "#check" : "#suggestions");

/** @type {import("./types.d.ts").Command[]} */
const GLOBAL_COMMANDS = [
  { keys: ["Ctrl+Z"], aliases: ["u"], text: "undo", help: "undo (also U)", run: () => undo().then(refreshTables) },
  {
    keys: ["Ctrl+Y"],
    aliases: ["Ctrl+Shift+Z"],
    text: "redo",
    help: "redo (also Ctrl+Shift+Z)",
    run: () => redo().then(refreshTables),
  },
  { keys: ["n"], help: "add a class", run: () => byId("class-name").focus(), isUrgent: () => true },
  { keys: ["t"], help: "retrain in the background", run: retrain, isOffered: () => !state.is_blind },
  { keys: ["l"], help: "go back to labeling", run: () => navigate("#label") },
  { keys: ["c"], help: "open Check", run: () => navigate(checkHash()), isOffered: () => isOffered(checkHash()) },
  { keys: ["v"], text: "results", run: () => navigate("#results"), isOffered: () => isOffered("#results") },
  { keys: ["?"], text: "all keys", run: showHelp },
];

const commands = () => [...view.commands, ...GLOBAL_COMMANDS].filter((command) => command.isOffered?.() ?? true);

/** Refresh a view that only displays labels. The views that edit labels restore themselves after an undo. */
function refreshTables() {
  return view.chooseClass ? undefined : view.refresh?.();
}

function keyName(key) {
  const name = KEY_NAMES[key] ?? key[0].toUpperCase() + key.slice(1);
  return classOfKey(key) ? `⇧${name}` : name;
}

const keyCaps = (command) => command.keys.map((key) => element("kbd", "", keyName(key)));

function showHelp() {
  const rows = commands().map((command) =>
    element("p", "", element("span", "", ...keyCaps(command)), command.help ?? command.text)
  );
  byId("key-list").replaceChildren(...rows);
  byId("help", HTMLDialogElement).showModal();
}

function drawKeys() {
  byId("keys").replaceChildren();
  for (const command of commands().filter((entry) => entry.text)) {
    const isButton = command.keys.length === 1;
    const hint = element(isButton ? "button" : "span", "", ...keyCaps(command), command.text);
    if (isButton) {
      hint.onclick = () => enqueue(() => command.run(command.keys[0]));
    }
    byId("keys").append(hint);
  }
  for (const cap of document.querySelectorAll("kbd[data-key]")) {
    cap.textContent = keyName(cap.getAttribute("data-key"));
  }
}

/** @param {KeyboardEvent} event */
function keyOf(event) {
  if (event.ctrlKey || event.metaKey) {
    return `Ctrl+${event.shiftKey ? "Shift+" : ""}${event.key.toUpperCase()}`;
  }
  return event.key.length === 1 ? event.key.toLowerCase() : event.key;
}

/** Return the command for a key. If a class has the same key, the command needs Shift. */
function commandOf(event) {
  const key = keyOf(event);
  if (classOfKey(key) && !event.shiftKey) {
    return undefined;
  }
  return commands().find((command) => command.keys.includes(key) || command.aliases?.includes(key));
}

function runKey(event, moment) {
  const key = keyOf(event);
  const command = commandOf(event);
  if (command) {
    return command.run(key, event, moment);
  }
  return classOfKey(key) && view.chooseClass?.(classOfKey(key), moment);
}

function handleKey(event) {
  const isTyping = event.target.matches("input:not([type=checkbox]), select, textarea");
  // A control that was reached with Tab keeps its own Enter and Space.
  const isPressing = event.target.matches("button, a, input, summary") && ["Enter", " "].includes(event.key);
  if (event.key === "Escape" && isTyping) {
    event.target.blur();
  }
  if (isTyping || isPressing || document.querySelector("dialog[open]") || event.altKey) {
    return;
  }

  const key = keyOf(event);
  const command = commandOf(event);
  if (command || classOfKey(key)) {
    event.preventDefault();
  } else if (document.body.ariaBusy !== "true") {
    return;
  }
  // Holding a key down must not label clips that nobody has seen.
  if (event.repeat && !key.startsWith("Arrow")) {
    return;
  }

  if (command?.isUrgent?.()) {
    command.run(key, event);
  } else {
    // The key is looked up again when its turn comes, because an earlier key may open a view or add a class.
    const moment = view.momentOf?.(event);
    enqueue(() => runKey(event, moment), { keepsPlayhead: !command });
  }
}

/** Return the keyboard to the view after a mouse click on a control. */
function releaseFocus(event) {
  if (event.detail > 0) {
    event.target.closest("button, a, [type=checkbox]")?.blur();
  }
}

/** Fetch a download as a command, so that the page shows the wait and any error. */
function download(event) {
  const link = event.target.closest("a[download]");
  if (!link) {
    return;
  }
  event.preventDefault();
  const address = new URL(link.href);
  enqueue(async () => {
    const response = await request(address);
    const file = element("a", "");
    file.href = URL.createObjectURL(await response.blob());
    file.download = link.download || address.pathname.split("/").at(-1);
    file.click();
    URL.revokeObjectURL(file.href);
  }, { always: true, keepsPlayhead: true });
}

/** Mark a player as busy while it waits for frames. */
function markBuffering(event) {
  const video = event.target;
  const isBuffering = video.seeking || video.readyState < HTMLMediaElement.HAVE_CURRENT_DATA ||
    event.type === "waiting";
  video.ariaBusy = String(isBuffering && !video.error && event.type !== "emptied");
}

async function start() {
  setState(await get("state"));
  byId("run").textContent = state.run;
  byId("coder").textContent = state.coder ? `${state.is_blind ? "Blind coding" : "Coding"} as ${state.coder}` : "";
  byId("multi-label", HTMLInputElement).checked = state.multi_label;
  document.body.classList.toggle("blind", state.is_blind);
  await openView();

  const training = state.is_blind ? null : await get("retrain");
  if (training?.is_running) {
    followTraining(training);
  }
}

document.addEventListener("statechange", drawKeys);
document.addEventListener("viewchange", drawKeys);
document.addEventListener("keydown", handleKey);
document.addEventListener("click", releaseFocus);
document.addEventListener("click", download);
for (const name of ["seeking", "seeked", "waiting", "canplay", "playing", "pause", "emptied", "error"]) {
  byId("player").addEventListener(name, markBuffering);
}
window.addEventListener("hashchange", () => enqueue(openView, { always: true }));
byId("multi-label").onchange = drawKeys;
enqueue(start);
