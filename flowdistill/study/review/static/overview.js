// The Overview view: how much of each recording is done, by which coder, and whose labels are used for training.
// The table includes the columns of the study sheet, and can be sorted and filtered.

import {
  button,
  byId,
  clock,
  counted,
  element,
  enqueue,
  fillTable,
  isDone,
  percent,
  showSection,
  state,
} from "./common.js";
import { save } from "./edits.js";
import { chooseRecording } from "./recordings.js";

/** @typedef {import("./types.d.ts").RecordingSummary} Entry */
/**
 * @typedef {object} Column
 * @property {string} id
 * @property {string} title
 * @property {(entry: Entry) => string | number} value The sort key.
 * @property {(entry: Entry) => string | Node} [cell] The content of a cell. The default is the sort key.
 * @property {(entry: Entry) => string} [category] The value to filter by, if the column has a filter.
 */

const COLLATOR = new Intl.Collator("en", { numeric: true });

const table = byId("overview-table", HTMLTableElement);
const search = byId("overview-search", HTMLInputElement);
const trainingCoder = byId("training-coder", HTMLSelectElement);

/** @type {Column[]} */
let columns = [];
let sorting = { id: "", direction: 1 };
/** The chosen category, by the id of its column. */
const filters = new Map();

const coderName = (name) => name || "(unnamed)";

function progressOf(entry) {
  const bar = element("progress", isDone(entry) ? "complete" : "");
  bar.value = entry.done;
  const partial = entry.done > 0 ? percent(Math.min(entry.done, 0.99)) : "not started";
  return element("span", "meter", bar, isDone(entry) ? "✓ done" : partial);
}

/** @param {Entry} entry */
function linkTo(entry) {
  const link = element("a", "", entry.name);
  link.href = "#recordings";
  link.onclick = () => chooseRecording(entry.video);
  return link;
}

/** @type {(name: string) => Column} */
function sheetColumn(name) {
  const value = (entry) => new Map(entry.columns).get(name) ?? "";
  return { id: `sheet ${name}`, title: name, value, category: value };
}

/** @type {(name: string) => Column} */
function coderColumn(name) {
  const coding = (entry) => entry.coders.find((coder) => coder.name === name);
  const cell = (entry) => {
    const coder = coding(entry);
    return coder ? `${percent(coder.done)}${coder.trains ? " · trains" : ""}` : "–";
  };
  return { id: `coder ${name}`, title: coderName(name), value: (entry) => coding(entry)?.done ?? 0, cell };
}

/** @type {(coders: string[]) => Column[]} */
function listColumns(coders) {
  const sheetNames = new Set(state.recordings.flatMap((entry) => entry.columns.map(([name]) => name)));
  const subject = (entry) => entry.subject;
  const status = (entry) => isDone(entry) ? "done" : entry.done > 0 ? "started" : "not started";
  return [
    { id: "name", title: "Recording", value: (entry) => entry.name, cell: linkTo },
    ...(state.is_blind ? [] : [{ id: "subject", title: "Subject", value: subject, category: subject }]),
    ...[...sheetNames].map(sheetColumn),
    { id: "duration", title: "Duration", value: (entry) => entry.duration, cell: (entry) => clock(entry.duration) },
    { id: "bouts", title: "Bouts", value: (entry) => entry.num_events },
    { id: "progress", title: "Progress", value: (entry) => entry.done, cell: progressOf, category: status },
    ...coders.map(coderColumn),
  ];
}

/** Sort the entries by a column. Numbers are compared by value, and empty cells come last in both directions. */
function sortBy(entries, column, direction) {
  const isNumeric = entries.every((entry) => Number.isFinite(Number(column.value(entry))));
  return entries.toSorted((first, second) => {
    const [left, right] = [column.value(first), column.value(second)];
    if (left === "" || right === "") {
      return Number(left === "") - Number(right === "");
    }
    return direction * (isNumeric ? Number(left) - Number(right) : COLLATOR.compare(left, right));
  });
}

/** @param {Entry} entry */
function isShown(entry) {
  const text = [entry.name, entry.subject, ...entry.columns.map(([, value]) => value)].join(" ").toLowerCase();
  const hasAllWords = search.value.toLowerCase().split(" ").every((word) => text.includes(word));
  const filtered = columns.filter((column) => filters.has(column.id));
  return hasAllWords && filtered.every((column) => column.category(entry) === filters.get(column.id));
}

function drawRows() {
  const sortColumn = columns.find((column) => column.id === sorting.id);
  const matches = state.recordings.filter(isShown);
  const entries = sortColumn ? sortBy(matches, sortColumn, sorting.direction) : matches;
  const rows = entries.map((entry) => {
    const cells = columns.map((column) => element("td", "", column.cell?.(entry) ?? String(column.value(entry))));
    return element("tr", "", ...cells);
  });
  table.tBodies[0].replaceChildren(...rows);

  columns.forEach((column, index) => {
    const order = sorting.direction > 0 ? "ascending" : "descending";
    table.tHead.rows[0].cells[index].ariaSort = column === sortColumn ? order : null;
  });
  const numHidden = state.recordings.length - entries.length;
  const title = `${entries.filter(isDone).length} of ${counted(entries.length, "recording")} done`;
  byId("overview-title").textContent = numHidden ? `${title} (${numHidden} hidden by filters)` : title;
}

/** Create the menu that shows only one value of a column. A chosen value that no longer occurs is dropped. */
function filterMenu(column) {
  const values = [...new Set(state.recordings.map(column.category))].sort(COLLATOR.compare);
  if (!values.includes(filters.get(column.id))) {
    filters.delete(column.id);
  }

  const menu = element("select", "", new Option("all"), ...values.map((value) => new Option(value || "(empty)")));
  menu.ariaLabel = `Filter by ${column.title}`;
  menu.selectedIndex = 1 + values.indexOf(filters.get(column.id));
  menu.onchange = () => {
    if (menu.selectedIndex > 0) {
      filters.set(column.id, values[menu.selectedIndex - 1]);
    } else {
      filters.delete(column.id);
    }
    drawRows();
  };
  return menu;
}

/** @param {Column} column */
function heading(column) {
  const sort = () => {
    sorting = { id: column.id, direction: sorting.id === column.id ? -sorting.direction : 1 };
    drawRows();
  };
  return element("span", "", button(column.title, sort, "sort"), column.category ? filterMenu(column) : "");
}

function open() {
  const names = new Set(state.recordings.flatMap((entry) => entry.coders.map((coder) => coder.name)));
  const coders = [...names].some(Boolean) ? [...names] : [];
  showSection("overview-view");

  columns = listColumns(coders);
  fillTable(table, columns.map(heading), []);
  drawRows();

  const placeholder = new Option("the most complete coding");
  placeholder.disabled = true;
  trainingCoder.replaceChildren(placeholder, ...coders.map((name) => new Option(coderName(name), name)));
  trainingCoder.selectedIndex = 1 + coders.indexOf(state.training_coder);
  trainingCoder.parentElement.hidden = coders.length < 2;
}

search.oninput = drawRows;
trainingCoder.onchange = () => {
  const name = trainingCoder.value;
  trainingCoder.blur();
  enqueue(async () => {
    await save([{ action: "train", name }], `the labels of ${coderName(name)} are used for training`);
    open();
  });
};

/** @type {import("./types.d.ts").View} */
export const overviewView = { kind: "recordings", open, refresh: open, commands: [] };
