// The Sheet view: edit the table that describes the study, with one row per observation.

import { button, byId, element, enqueue, fillTable, get, setState, showSection, showStatus } from "./common.js";
import { ask, askFor } from "./dialog.js";
import { write } from "./edits.js";

const table = byId("sheet-table", HTMLTableElement);
/** @type {{name: string, version: string, columns: string[], rows: string[][]}} */
let sheet = null;
let isChanged = false;

function setChanged(value) {
  isChanged = value;
  byId("sheet-save", HTMLButtonElement).disabled = !value;
  byId("sheet-discard", HTMLButtonElement).disabled = !value;
  if (value) {
    showStatus("The sheet has unsaved changes", "bad");
  }
}

const focusCell = (row, column) => table.tBodies[0].rows[row]?.querySelectorAll("input")[column].select();

/** Split copied text into rows of cells. A spreadsheet quotes cells with line breaks, which must not start a row. */
function parseBlock(text) {
  const quotedCell = /(?<=^|[\t\n])"((?:[^"\t]|"")+)"(?=$|[\t\r\n])/g;
  const unquoted = text.replace(quotedCell, (_, cell) => cell.replaceAll('""', '"').replace(/[\r\n]+/g, " "));
  return unquoted.replace(/\r?\n$/, "").split(/\r?\n/).map((line) => line.split("\t"));
}

/** Fill a block of cells with tab-separated text, as copied from a spreadsheet. */
function pasteBlock(text, top, left) {
  const block = parseBlock(text);
  if (block.some((cells) => left + cells.length > sheet.columns.length)) {
    return showStatus("Not pasted: add more columns first", "bad");
  }
  block.forEach((cells, index) => {
    sheet.rows[top + index] ??= sheet.columns.map(() => "");
    sheet.rows[top + index].splice(left, cells.length, ...cells);
  });
  drawChanged();
  focusCell(top, left);
}

function createCell(row, column) {
  const input = element("input", "");
  input.value = sheet.rows[row][column];
  input.size = Math.min(48, Math.max(6, input.value.length));
  input.ariaLabel = `${sheet.columns[column]}, line ${row + 2}`;
  input.oninput = () => {
    sheet.rows[row][column] = input.value;
    setChanged(true);
  };
  input.onkeydown = (event) => {
    const step = { Enter: 1, ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) {
      event.preventDefault();
      focusCell(row + step, column);
    }
  };
  input.onpaste = (event) => {
    const text = event.clipboardData.getData("text");
    if (/[\t\n]/.test(text)) {
      event.preventDefault();
      pasteBlock(text, row, column);
    }
  };
  return input;
}

function iconButton(icon, title, change) {
  const node = button(icon, () => {
    change();
    drawChanged();
  }, "icon");
  node.title = node.ariaLabel = title;
  return node;
}

function draw() {
  const headings = sheet.columns.map((name, column) => {
    const remove = () => [sheet.columns, ...sheet.rows].forEach((cells) => cells.splice(column, 1));
    return element("span", "", name, iconButton("✕", `Remove the column ${name}`, remove));
  });
  const rows = sheet.rows.map((cells, row) => {
    const copy = iconButton("+", "Duplicate this row", () => sheet.rows.splice(row, 0, [...cells]));
    const remove = iconButton("✕", "Remove this row", () => sheet.rows.splice(row, 1));
    // Error messages refer to the lines of the file, whose first line is the header.
    return [String(row + 2), ...cells.map((_, column) => createCell(row, column)), element("span", "", copy, remove)];
  });
  fillTable(table, ["Line", ...headings, ""], rows);
  byId("sheet-name").textContent = sheet.name;
}

function drawChanged() {
  setChanged(true);
  draw();
}

async function load() {
  sheet = await get("sheet");
  setChanged(false);
  draw();
}

async function addColumn() {
  const isTaken = (name) => sheet.columns.some((column) => column.toLowerCase() === name.toLowerCase());
  const validate = (name) => (isTaken(name) ? "The sheet already has this column." : "");
  const name = await askFor("Add a column", { label: "Name, such as treatment or day", validate });
  if (name) {
    sheet.columns.push(name);
    sheet.rows.forEach((cells) => cells.push(""));
    drawChanged();
    focusCell(0, sheet.columns.length - 1);
  }
}

async function saveSheet() {
  setState(await write("sheet", sheet));
  await load();
  showStatus(`✓ Saved: ${sheet.name}`, "good");
}

/** @type {import("./types.d.ts").View} */
export const sheetView = {
  kind: "recordings",
  commands: [],
  async open() {
    if (!isChanged) {
      await load();
    }
    showSection("sheet-view");
  },
  async close() {
    const text = "Training and results use the sheet only as it was last saved.";
    if (isChanged && (await ask({ title: "Save the sheet?", text, choices: ["Save"] }))) {
      await saveSheet();
    }
  },
};

byId("sheet-column").onclick = () => enqueue(addColumn);
byId("sheet-discard").onclick = () => enqueue(() => load().then(() => showStatus("Changes discarded")));
byId("sheet-save").onclick = () => enqueue(saveSheet);
window.addEventListener("beforeunload", (event) => isChanged && event.preventDefault());
