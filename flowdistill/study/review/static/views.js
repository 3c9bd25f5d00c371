// Switch between the views, which are named by the fragment of the URL.

import { checkingView } from "./checking.js";
import { checkView, labelView } from "./clips.js";
import { byId, state } from "./common.js";
import { overviewView } from "./overview.js";
import { recordingsView } from "./recordings.js";
import { resultsView } from "./results.js";
import { sheetView } from "./sheet.js";

/** @type {Record<string, import("./types.d.ts").View>} */
const VIEWS = {
  "#label": labelView,
  "#check": checkView,
  "#recordings": recordingsView,
  "#suggestions": checkingView,
  "#overview": overviewView,
  "#sheet": sheetView,
  "#results": resultsView,
};
const BLIND_VIEWS = [recordingsView, overviewView];

/** @type {import("./types.d.ts").View} */
export let view = { commands: [], open() {} };

export function isOffered(hash) {
  const candidate = VIEWS[hash];
  if (!candidate || (state.is_blind && !BLIND_VIEWS.includes(candidate))) {
    return false;
  }
  return (candidate.kind ?? state.kind) === state.kind;
}

export async function openView() {
  await view.close?.();
  if (!isOffered(location.hash)) {
    const clipView = state.num_unlabeled > 0 ? "#label" : "#check";
    history.replaceState(null, "", state.kind === "clips" ? clipView : "#recordings");
  }
  view = VIEWS[location.hash];

  for (const link of byId("views").querySelectorAll("a")) {
    link.hidden = !isOffered(link.hash);
    link.ariaCurrent = VIEWS[link.hash] === view ? "page" : null;
  }
  document.dispatchEvent(new Event("viewchange"));
  await view.open();
}

export function navigate(hash) {
  history.pushState(null, "", hash);
  return openView();
}
