// Ask the user a question in a modal dialog. Enter chooses the first button, and Esc cancels.

import { button, byId, element } from "./common.js";

/**
 * @typedef {object} Field
 * @property {string} label
 * @property {string} [value]
 * @property {HTMLOptionElement[]} [options] Makes the field a drop-down list.
 * @property {(value: string) => string} [validate] Returns an error message, or "" if the value is valid.
 */

/** @param {Field} field */
function createInput({ value = "", options, validate }) {
  const input = options ? element("select", "", ...options) : element("input", "");
  input.value = value;
  input.oninput = () => input.setCustomValidity(validate?.(input.value.trim()) ?? "");
  input.dispatchEvent(new Event("input"));
  return input;
}

/**
 * Show a dialog and wait for the answer.
 * @param {{title: string, text?: string, fields?: Field[], choices?: string[]}} question
 * @returns {Promise<{choice: string, values: string[]} | null>} The button and the fields' values, or null if canceled.
 */
export function ask({ title, text = "", fields = [], choices = ["OK"] }) {
  const dialog = byId("question", HTMLDialogElement);
  const inputs = fields.map(createInput);
  const labels = fields.map((field, index) => element("label", "", field.label, inputs[index]));
  const buttons = choices.map((choice, index) => element("button", index === 0 ? "primary" : "", choice));

  return new Promise((resolve) => {
    const finish = (answer) => {
      dialog.close();
      dialog.replaceChildren();
      resolve(answer);
    };
    const actions = element("div", "actions", ...buttons, button("Cancel", () => finish(null)));
    const form = element("form", "", element("h2", "", title), element("p", "", text), ...labels, actions);
    form.onsubmit = (event) => {
      event.preventDefault();
      finish({ choice: event.submitter.textContent, values: inputs.map((input) => input.value.trim()) });
    };
    form.onkeydown = (event) => {
      event.stopPropagation();
      if (event.key === "Enter" && event.target instanceof HTMLSelectElement) {
        event.preventDefault();
        buttons[0].click();
      }
    };
    dialog.oncancel = () => finish(null);

    byId("player", HTMLVideoElement).pause();
    dialog.replaceChildren(form);
    dialog.showModal();
    dialog.querySelector("input")?.select();
  });
}

/**
 * Ask for a single value, and return undefined if the user cancels.
 * @param {string} title
 * @param {Field} field
 */
export async function askFor(title, field) {
  const answer = await ask({ title, fields: [field] });
  return answer?.values[0];
}
