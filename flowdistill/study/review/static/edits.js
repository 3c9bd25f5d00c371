// Save edits, and undo and redo them. Each browser tab has its own history.

import { post, RetryableError, setState, showStatus } from "./common.js";
import { ask } from "./dialog.js";

const undoable = [];
const redoable = [];

/** Send a change to the server. If it cannot be written, as when another program has the file open, offer to try again. */
export async function write(url, body) {
  while (true) {
    try {
      return await post(url, body);
    } catch (error) {
      const question = { title: "Not saved", text: error.message, choices: ["Try again"] };
      if (!(error instanceof RetryableError && (await ask(question)))) {
        throw new Error(`Not saved: ${error.message}`);
      }
    }
  }
}

/**
 * Save edits as one step, and return the step's id once it is on disk.
 * @param {object[]} edits
 * @param {string} description
 * @param {() => unknown} [afterUndo] Updates the view after the step is undone.
 * @param {() => unknown} [afterRedo]
 */
export function save(edits, description, afterUndo, afterRedo = afterUndo) {
  return saveStep("edits", edits, description, afterUndo, afterRedo);
}

/** Send a request that the server saves as one step. See `save` for the other arguments. */
export async function saveStep(url, body, description, afterUndo, afterRedo = afterUndo) {
  showStatus("Saving…");
  const { id, state } = await write(url, body);
  undoable.push({ id, description, afterUndo, afterRedo });
  redoable.length = 0;
  setState(state);
  showStatus(`✓ Saved: ${description}`, "good");
  return id;
}

export async function undo() {
  const step = undoable.at(-1);
  if (!step) {
    return showStatus("Nothing to undo");
  }
  setState(await write(`undo/${step.id}`));
  redoable.push(undoable.pop());
  showStatus(`↶ Undone: ${step.description}`);
  await step.afterUndo?.();
}

export async function redo() {
  const step = redoable.at(-1);
  if (!step) {
    return showStatus("Nothing to redo");
  }
  setState(await write(`redo/${step.id}`));
  undoable.push(redoable.pop());
  showStatus(`↷ Redone: ${step.description}`);
  await step.afterRedo?.();
}
