// The list of classes in the sidebar, the dialogs that edit a class, and the notices about labels.

import { button, byId, clock, colored, element, enqueue, get, NO_CLASS, state } from "./common.js";
import { ask } from "./dialog.js";
import { save, saveStep } from "./edits.js";
import { openView, view } from "./views.js";

// Ignoring case keeps a different spelling from silently becoming a second class.
const findClass = (name) => state.classes.find((entry) => entry.toLowerCase() === name.toLowerCase());
export const classOfKey = (key) => state.classes?.find((name) => state.styles.get(name).key === key);

function nameError(name) {
  if (name.includes("|")) {
    return "A name cannot contain |, which separates labels.";
  }
  return name === NO_CLASS ? "This name is reserved in label files. Choose a different one." : "";
}

function chooseClass(name, event) {
  const moment = view.momentOf?.(event);
  enqueue(() => view.chooseClass?.(name, moment), { keepsPlayhead: true });
}

async function defineClass(label) {
  const refresh = () => view.refresh?.();
  await save([{ action: "define", label }], `class ${label}`, refresh);
  await refresh();
}

/** Save edits that affect every video, and reopen the current view. */
async function saveClassEdits(edits, description) {
  await view.close?.();
  try {
    await save(edits, description, openView);
  } finally {
    await openView();
  }
}

async function editClass(label) {
  const oldKey = state.styles.get(label).key;
  const keyField = {
    label: "Key (a command with the same key will need Shift)",
    value: oldKey,
    validate: (key) => (/^[\p{L}\d]?$/u.test(key) ? "" : "Enter one letter or digit."),
  };
  const nameField = {
    label: "Name (enter the name of another class to merge the two)",
    value: label,
    validate: (name) => (name ? nameError(name) : "Enter a name."),
  };
  // Renaming or deleting a class would change the labels of other coders.
  const answer = await ask({
    title: `Edit “${label}”`,
    fields: state.is_blind ? [keyField] : [nameField, keyField],
    choices: state.is_blind ? ["Save"] : ["Save", "Delete class"],
  });
  if (!answer) {
    return;
  }
  if (answer.choice !== "Save") {
    return saveClassEdits([{ action: "rename", label, name: "" }], `${label} deleted`);
  }

  const key = answer.values.at(-1).toLowerCase();
  const name = state.is_blind ? label : answer.values[0];
  const edits = key === oldKey ? [] : [{ action: "key", label, name: key }];
  let description = `key of ${label}`;
  if (name !== label) {
    const other = findClass(name) === label ? undefined : findClass(name);
    edits.push({ action: "rename", label, name: other ?? name });
    description = other ? `${label} merged into ${other}` : `${label} renamed to ${name}`;
  }
  if (edits.length > 0) {
    await saveClassEdits(edits, description);
  }
}

async function resolveMissingClass(label) {
  const names = state.classes.filter((name) => !state.missing_classes.includes(name));
  const options = [new Option("It was not renamed", ""), ...names.map((name) => new Option(name, name))];
  const answer = await ask({
    title: `What happened to “${label}”?`,
    text: "If you renamed this class in your label file, choose its new name so that your edits apply to it.",
    fields: [{ label: "New name", options }],
  });
  if (!answer) {
    return;
  }

  const [name] = answer.values;
  const edits = name ? [] : [{ action: "define", label, name: "" }];
  // A class without any remaining label should not reappear in the list.
  if (name || !state.classes.includes(label)) {
    edits.push({ action: "rename", label, name });
  }
  await saveClassEdits(edits, name ? `${label} renamed to ${name}` : `${label} was not renamed`);
}

async function markAbsent(label) {
  const text = `Confirm only if “${label}” never occurs in the time that is done, apart from the bouts you have coded.`;
  if (await ask({ title: `Mark “${label}” as absent?`, text, choices: ["Mark as absent"] })) {
    const spans = await get("unscored", { label });
    await saveClassEdits(spans.map((span) => ({ ...span, action: "reviewed", label })), `${label} marked as absent`);
  }
}

async function resolveConflict({ title, difference }) {
  const choices = ["Keep page", "Keep label file"];
  const text = `Of the two versions of ${title}, ${difference}.`;
  const answer = await ask({ title: "Which labels do you want to keep?", text, choices });
  if (!answer) {
    return;
  }

  const keep = answer.choice === choices[0] ? "page" : "file";
  await view.close?.();
  try {
    await saveStep("resolve", { keep, titles: [title] }, `${title} keeps the labels of the ${keep}`, openView);
  } finally {
    await openView();
  }
}

function drawNotices() {
  const notices = state.warnings.map((text) => element("p", "", text));
  for (const conflict of state.conflicts) {
    const action = button("Choose", () => enqueue(() => resolveConflict(conflict)));
    notices.push(element("p", "", `${conflict.title} was changed both here and in your label file. `, action));
  }
  for (const label of state.missing_classes) {
    const action = button("Resolve", () => enqueue(() => resolveMissingClass(label)));
    notices.push(element("p", "", `Your edits use “${label}”, which is not in your label file. `, action));
  }
  for (const [label, seconds] of Object.entries(state.unscored_seconds ?? {})) {
    const action = button("Mark as absent", () => enqueue(() => markAbsent(label)));
    notices.push(element("p", "", `“${label}” is unknown in ${clock(seconds)} min of finished time. `, action));
  }
  byId("notices").replaceChildren(...notices);
}

function createRow(name) {
  const row = button("", (event) => chooseClass(name, event));
  row.title = name;
  row.append(
    element("kbd", "", state.styles.get(name).key.toUpperCase() || "·"),
    colored(element("span", "swatch"), name),
    element("span", "name", name),
    element("span", "count", String(state.counts.get(name) ?? 0)),
  );

  const edit = button("✎", () => enqueue(() => editClass(name)), "rename");
  edit.title = edit.ariaLabel = `Edit ${name}`;
  return element("div", "", row, edit);
}

document.addEventListener("statechange", () => {
  byId("classes").replaceChildren(...state.classes.map(createRow));
  byId("class-names").replaceChildren(...state.classes.map((name) => new Option(name)));
  byId("progress").textContent = state.progress;
  drawNotices();
});

const input = byId("class-name", HTMLInputElement);
input.oninput = () => input.setCustomValidity(nameError(input.value.trim()));
byId("class-form").onsubmit = (event) => {
  event.preventDefault();
  const name = input.value.trim();
  if (!name) {
    return;
  }
  if (view.kind === "clips" || findClass(name)) {
    chooseClass(findClass(name) ?? name, event);
  } else {
    enqueue(() => defineClass(name));
  }
  input.value = "";
  input.blur();
};
