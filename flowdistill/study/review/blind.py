"""Hide everything from a blind coder that could reveal a recording's treatment or anybody else's labels.

The server applies these filters, so the browser never receives the hidden data. Routes, fields and actions are
controlled by allowlists, so anything new stays hidden until it is added here.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from pipeline_lib.artifacts.checksums import digest

ENDPOINTS = frozenset(
    {"static", "page", "state", "recording", "unscored", "save", "undo", "frames", "original", "transcoded", "audio"}
)
"""The Flask endpoints that are available in blind mode."""
ACTIONS = frozenset({"add", "delete", "reviewed", "define", "key"})
"""The edits that a blind coder may make."""

_STATE_FIELDS = (
    *("kind", "coder", "is_blind", "classes", "styles", "counts"),
    *("point_classes", "multi_label", "progress", "unscored_seconds"),
)
_SUMMARY_FIELDS = ("video", "duration", "done", "num_events")
_RECORDING_FIELDS = (
    *("revision", "start", "seconds", "fps", "first_frame", "size"),
    *("events", "annotated", "unscored", "skipped"),
)


class Blinding:
    """Replaces the names of recordings with numbers, in an order that is random but fixed for each coder."""

    def __init__(self, coder: str, handles: Iterable[str]) -> None:
        shuffled = sorted(handles, key=lambda handle: digest([coder, handle]))
        self._names = {handle: f"Recording {number}" for number, handle in enumerate(shuffled, 1)}

    def _summary(self, summary: Mapping[str, Any]) -> dict[str, Any]:
        handle = summary["video"]
        hidden = {"name": self._names[handle], "file_id": handle, "subject": "", "region": "", "coders": []}
        return {name: summary[name] for name in _SUMMARY_FIELDS} | hidden | {"columns": []}

    def state(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Filter the result of ``Session.state``."""
        summaries = {summary["video"]: summary for summary in state["recordings"]}
        recordings = [self._summary(summaries[handle]) for handle in self._names]
        hidden: dict[str, Any] = {
            "run": "",
            "recordings": recordings,
            "curve": [],
            "warnings": [],
            "missing_classes": [],
        }
        hidden["conflicts"] = []
        return {name: state[name] for name in _STATE_FIELDS} | hidden

    def recording(self, recording: Mapping[str, Any]) -> dict[str, Any]:
        """Filter the result of ``Session.recording``. The region keeps its box but loses its name."""
        regions = [region._replace(name="") for region in recording["regions"] if region.name == recording["region"]]
        hidden = {"regions": regions, "predictions": [], "suggestions": []}
        return self._summary(recording) | {name: recording[name] for name in _RECORDING_FIELDS} | hidden
