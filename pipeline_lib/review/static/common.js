// What all views share: the server's API, the state, and the order in which edits are saved.
// Names of files and classes enter the page only as text nodes, never as HTML.

const PALETTE = [
  "#2f6fc4",
  "#c9631a",
  "#1f8a5b",
  "#c23b4e",
  "#7d55c7",
  "#8a6240",
  "#c2479c",
  "#0f8b9c",
  "#7f8416",
  "#5c6675",
];
// The letters that no command uses.
export const CLASS_KEYS = [..."1234567890qwyahkz"];
export const NO_CLASS = "-";

/** The server's summary of the run: see `Session.state`. */
export const state = {};

export const byId = (id) => document.getElementById(id);

/** Create an element. Strings among `children` become text. */
export function element(tag, className, ...children) {
  const node = document.createElement(tag);
  node.className = className;
  node.append(...children);
  return node;
}

export function colorOf(label) {
  const index = state.classes.indexOf(label);
  return index < 0 ? PALETTE.at(-1) : PALETTE[index % PALETTE.length];
}

export function colored(node, label) {
  node.style.setProperty("--color", colorOf(label));
  return node;
}

export const percent = (fraction) => `${Math.round(100 * fraction)}%`;
export const counted = (number, noun) => `${number.toLocaleString("en-US")} ${noun}${number === 1 ? "" : "s"}`;
export const isMultiLabel = () => byId("multi-label").checked;

/** Fetch a URL, and throw an error with the server's message if that fails. */
export async function request(url, options) {
  let response;
  try {
    response = await fetch(url, options);
  } catch {
    throw new Error("The server does not answer. Start `flowdistill review` again; every saved edit is still there.");
  }
  if (!response.ok) {
    throw new Error(await response.text());
  }
  return response;
}

export async function get(url, parameters = {}) {
  const response = await request(`${url}?${new URLSearchParams(parameters)}`);
  return response.json();
}

export async function post(url, body = {}) {
  const headers = { "Content-Type": "application/json" };
  const response = await request(url, { method: "POST", headers, body: JSON.stringify(body) });
  return response.json();
}

export function setState(newState) {
  // A Map, because a class may be called `constructor`.
  Object.assign(state, newState, { counts: new Map(Object.entries(newState.counts)) });
  document.dispatchEvent(new Event("statechange"));
}

export function showStatus(text) {
  byId("status").textContent = text;
}

export function showError(error) {
  byId("status").textContent = "";
  byId("error").textContent = error.message;
  byId("error").hidden = false;
}

/** Replace the view by a message. */
export function showEmpty(title, text) {
  showSection("empty");
  byId("empty").querySelector("h2").textContent = title;
  byId("empty").querySelector("p").textContent = text;
}

export function showSection(id) {
  for (const section of document.querySelectorAll("main > section")) {
    section.hidden = section.id !== id;
  }
}

let queue = Promise.resolve();
let numWaiting = 0;
let generation = 0;

/** Drop the commands that still wait, because the clips that they were meant for are gone. */
export function dropWaitingCommands() {
  generation += 1;
}

/** Run commands one after the other, so that keys typed faster than the disk still go to the right clips. */
export function enqueue(command, { always = false } = {}) {
  const queuedIn = generation;
  numWaiting += 1;
  document.body.ariaBusy = "true";
  queue = queue.then(async () => {
    try {
      if (always || queuedIn === generation) {
        byId("error").hidden = true;
        await command();
      }
    } catch (error) {
      dropWaitingCommands();
      showError(error);
    }
    numWaiting -= 1;
    document.body.ariaBusy = String(numWaiting > 0);
  });
}

window.addEventListener("beforeunload", (event) => {
  if (numWaiting > 0) {
    event.preventDefault();
  }
});

// A tab undoes only its own steps.
const steps = [];

/** Save the edits of one step, and return its id once they are on the disk. `restore` shows the view as it was before. */
export async function save(edits, description, restore) {
  byId("status").textContent = "";
  const answer = await post("edits", edits);
  steps.push({ id: answer.id, description, restore });
  setState(answer.state);
  byId("status").textContent = `✓ Saved: ${description}`;
  return answer.id;
}

export async function undo() {
  const step = steps.at(-1);
  if (!step) {
    byId("status").textContent = "Nothing to undo";
    return;
  }
  setState(await post(`undo/${step.id}`));
  steps.pop();
  byId("status").textContent = `↶ Undone: ${step.description}`;
  await step.restore();
}
