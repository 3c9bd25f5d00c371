// Helpers for all views: the server's API, the state of the run, and the queue of commands.
// Names of files and classes enter the page only as text nodes, never as HTML.

export const NO_CLASS = "-";
const HTTP_LOCKED = 423;

/** The server's summary of the run. */
export const state = /** @type {import("./types.d.ts").State} */ ({});

/**
 * Return an element of the page, and check that it has the expected type.
 * @template {Element} [T=HTMLElement]
 * @param {string} id
 * @param {new () => T} [type]
 * @returns {T}
 */
export function byId(id, type) {
  const node = document.querySelector(`#${id}`);
  if (!(node instanceof (type ?? Element))) {
    throw new TypeError(`The page has no ${type?.name ?? "element"} with the id ${id}.`);
  }
  return /** @type {T} */ (node);
}

/**
 * Create an element. Strings among `children` become text.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {string} className
 * @param {(Node | string)[]} children
 */
export function element(tag, className, ...children) {
  const node = document.createElement(tag);
  node.className = className;
  node.append(...children);
  return node;
}

export function button(text, onclick, className = "") {
  return Object.assign(element("button", className, text), { type: "button", onclick });
}

/** Replace the contents of a table, and return the rows of its body. */
export function fillTable(table, headings, rows) {
  const createRow = (tag, cells) => element("tr", "", ...cells.map((cell) => element(tag, "", cell)));
  const body = rows.map((cells) => createRow("td", cells));
  table.replaceChildren(element("thead", "", createRow("th", headings)), element("tbody", "", ...body));
  return body;
}

export const colorOf = (label) => state.styles.get(label)?.color ?? "gray";

export function colored(node, label) {
  node.style.setProperty("--color", colorOf(label));
  return node;
}

export const percent = (fraction) => `${Math.round(100 * fraction)}%`;
export const counted = (number, noun) => `${number.toLocaleString("en-US")} ${noun}${number === 1 ? "" : "s"}`;
export const isMultiLabel = () => byId("multi-label", HTMLInputElement).checked;
export const isDone = (recording) => (1 - recording.done) * recording.duration < 0.1;

/** Format seconds as m:ss or h:mm:ss, with `digits` decimals. */
export function clock(seconds, digits = 0) {
  const total = Number(seconds.toFixed(digits));
  const hours = Math.floor(total / 3600);
  const minutes = String(Math.floor(total / 60) % 60);
  const rest = (total % 60).toFixed(digits).padStart(digits ? 3 + digits : 2, "0");
  return hours ? `${hours}:${minutes.padStart(2, "0")}:${rest}` : `${minutes}:${rest}`;
}

/** A failure that is not caused by the request itself, so the same request may succeed later. */
export class RetryableError extends Error {}

/** Fetch a URL, and throw an error with the server's message if that fails. */
export async function request(url, options) {
  let response;
  try {
    response = await fetch(url, options);
  } catch {
    throw new RetryableError("The server is not responding. Check that `flowdistill review` is still running.");
  }
  if (response.status === HTTP_LOCKED) {
    throw new RetryableError(await response.text());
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
  Object.assign(state, newState);
  state.counts = new Map(Object.entries(newState.counts));
  state.styles = new Map(Object.entries(newState.styles));
  document.dispatchEvent(new Event("statechange"));
}

/**
 * @param {string} text
 * @param {"" | "good" | "bad"} tone
 */
export function showStatus(text, tone = "") {
  byId("status").className = tone;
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
    section.toggleAttribute("hidden", section.id !== id);
  }
}

let queue = Promise.resolve();
let numWaiting = 0;
let numMovingPlayhead = 0;
let generation = 0;

/** Return whether no waiting command can move the playhead, so that the user's next key refers to what is shown. */
export const isPlayheadSettled = () => numMovingPlayhead === 0;

/** Drop the waiting commands, because they would apply to clips that the user has not seen. */
export function dropWaitingCommands() {
  generation += 1;
}

/**
 * Run commands in order, so that no key is lost while an earlier edit is being saved.
 * @param {() => unknown} command
 * @param {{always?: boolean, keepsPlayhead?: boolean}} options With `always`, the command is never dropped.
 */
export function enqueue(command, { always = false, keepsPlayhead = false } = {}) {
  const queuedIn = generation;
  // An error stays visible until the user has had a chance to read it.
  if (numWaiting === 0) {
    byId("error").hidden = true;
  }
  numWaiting += 1;
  numMovingPlayhead += keepsPlayhead ? 0 : 1;
  document.body.ariaBusy = "true";

  queue = queue.then(async () => {
    try {
      if (always || queuedIn === generation) {
        await command();
      } else {
        showStatus("A key was ignored because it was pressed before its clip was shown", "bad");
      }
    } catch (error) {
      showError(error);
    }
    numWaiting -= 1;
    numMovingPlayhead -= keepsPlayhead ? 0 : 1;
    document.body.ariaBusy = String(numWaiting > 0);
  });
}

window.addEventListener("beforeunload", (event) => {
  if (numWaiting > 0) {
    event.preventDefault();
  }
});
