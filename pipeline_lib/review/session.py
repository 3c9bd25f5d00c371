"""Hold an output folder of ``flowdistill fit`` open for review: save edits, retrain, and keep the learning curve."""

import csv
import io
import json
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

import pandas as pd

from pipeline_lib.artifacts.atomic import write_bytes, write_json
from pipeline_lib.artifacts.layout import FUSION, RunLayout
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.provenance import artifact_digest
from pipeline_lib.config.fit import run_layout
from pipeline_lib.data.labels.edits import (
    STUDY_ACTIONS,
    Edit,
    VideoKey,
    content_aliases,
    edit_classes,
    parse_edit,
    read_log,
    resolve_aliases,
    to_csv,
    unapplied_edits,
    without_undone,
)
from pipeline_lib.data.labels.events import ANNOTATED, BACKGROUND
from pipeline_lib.data.labels.tables import NO_CLASS, split_labels
from pipeline_lib.data.listing.annotation_files import read_cells
from pipeline_lib.data.video.content import file_identity
from pipeline_lib.data.video.regions import (
    ALL_VIDEOS,
    Region,
    make_region,
    names_video,
    read_regions,
    regions_for,
    write_regions,
)
from pipeline_lib.fit.evaluation import read_results
from pipeline_lib.fit.history import current_model
from pipeline_lib.fit.run import is_up_to_date, open_run
from pipeline_lib.review.clips import Clips
from pipeline_lib.review.recordings import Recordings
from pipeline_lib.review.videos import ReviewVideo
from pipeline_lib.utils.errors import UserError

# A spreadsheet runs a cell that begins with one of these as a formula.
_FORMULA_PREFIXES = ("=", "+", "-", "@")


def check_name(name: str) -> None:
    """Raise ``UserError`` unless the name of a class or subject reads back from a CSV as it was written."""
    if name.startswith(_FORMULA_PREFIXES):
        raise UserError(f"A name cannot begin with {name[0]}, because spreadsheets would run it as a formula.")
    if split_labels(name) != [name]:
        raise UserError(f"{name!r} would be read as a list. Write it without ; or | and without brackets around it.")


def _as_text(cell: Any) -> Any:
    """Keep a spreadsheet from running a cell as a formula."""
    is_formula = isinstance(cell, str) and cell != NO_CLASS and cell.startswith(_FORMULA_PREFIXES)
    return f"'{cell}" if is_formula else cell


def _version(path: Path) -> tuple[int, int]:
    """Return when a file was last changed, in nanoseconds, and its size. Both are 0 if it does not exist."""
    return file_identity(path)[::-1] if path.exists() else (0, 0)


class EditLog:
    """Adds steps to the log of edits. Other processes, and the user's editor, may change the file in between."""

    # The file's lock excludes other processes, but not other threads.
    _lock = threading.RLock()

    def __init__(self, path: Path) -> None:
        self.path = path
        self._rows: list[Edit] = []
        self._version = (0, 0)

    def rows(self) -> list[Edit]:
        """Return all rows, including those that were undone."""
        with self._lock:
            version = _version(self.path)
            if version != self._version:
                self._rows = read_log(self.path)
                self._version = version
            return self._rows

    def append(self, edits: Sequence[Edit], id: int | None = None, check: Callable[[], None] | None = None) -> int:
        """Add the rows of one step, and return its id once they are on the disk.

        The whole file is replaced atomically, so that neither a crash nor a concurrent ``fit`` sees half a step.

        Args:
            edits: The rows.
            id: The step that they belong to, by default a new one.
            check: Called while nobody else can write. It raises to refuse the step.
        """
        with self._lock, artifact_lock(self.path):
            if check:
                check()
            rows = self.rows()
            id = id or 1 + max((row.id for row in rows), default=0)
            time = datetime.now().astimezone().isoformat(timespec="seconds")
            added = [edit.model_copy(update={"id": id, "time": time}) for edit in edits]
            write_bytes(self.path, self._extended(added))
            self._rows = [*rows, *added]
            self._version = _version(self.path)
        return id

    def _extended(self, edits: Sequence[Edit]) -> bytes:
        """Return the file with more rows. Columns that the user has added or reordered stay as they are."""
        header, *rows = [cells for _, cells in read_cells(self.path)] if self.path.exists() else [[]]
        header += [name for name in Edit.model_fields if name not in map(str.lower, header)]

        text = io.StringIO()
        writer = csv.writer(text, lineterminator="\n")
        writer.writerows([header, *rows])
        writer.writerows([vars(edit).get(name.lower()) for name in header] for edit in edits)
        return text.getvalue().encode()


def _table(rows: Sequence[Mapping[str, Any]], other_columns: Sequence[str]) -> bytes:
    """Format rows of videos as a CSV. Whole clips get no times, because ``fit`` would take those for events."""
    times = ["start", "end"] if any(row.get("end") for row in rows) else []
    region = ["region"] if any(row.get("region") for row in rows) else []
    return to_csv(["path", *region, "label", *times, *other_columns], rows)


def revisions(edits: Sequence[Edit]) -> dict[VideoKey, int]:
    """Return the last step of each edited video. A tab sends it back to show that it has seen that step."""
    return {edit.key: edit.id for edit in edits}


class Session:
    """An output folder of ``fit`` under review.

    Attributes:
        run: The folder.
        labels: Its videos with their labels, as of the last ``fit``.
        log: Its edits.
    """

    def __init__(self, run: Path) -> None:
        if run_layout(run) is None:
            raise UserError(f"{run} is not an output folder of `fit`. Run `flowdistill fit VIDEOS -o {run}` first.")
        self.run = run.absolute()
        self._fit: subprocess.Popen[bytes] | None = None
        self._lock = threading.Lock()
        self._fit_log = self.run / "review" / "retrain.log"
        self._fit_log.parent.mkdir(exist_ok=True)
        self._load()

    def _load(self) -> None:
        """Read the results of the last ``fit``, and add its model to the curve."""
        spec = open_run(self.run)
        dataset = spec.dataset
        self._video_folders = dataset.videos
        self._loaded_version = self._results_version()
        self.log = EditLog(spec.layout.edits())
        weights = current_model(self.run)
        self.labels = (Recordings if spec.window else Clips)(spec, weights)

        digests = {video.file: video.key.content for video in self.labels.videos.values()}
        self._aliases = content_aliases(self.log.rows(), digests)
        self._regions = self.run / dataset.regions if dataset.regions else None
        self._update_curve(weights)

    def _update_curve(self, weights: Path | None) -> None:
        """Read the learning curve, and append the score of these weights if they are new."""
        curve_file = self.run / "review" / "curve.json"
        self._curve = json.loads(curve_file.read_bytes()) if curve_file.is_file() else []
        if weights is None:
            return

        model = artifact_digest(weights)
        if not self._curve or self._curve[-1]["model"] != model:
            results = read_results(weights)
            point = {"model": model, "metric": results.metric, "accuracy": results.score, "held_out": results.held_out}
            self._curve.append(point | self.labels.curve_point(self.edits))
            write_json(curve_file, self._curve)

    def _results_version(self) -> tuple[int, int]:
        return max(_version(RunLayout(self.run).state()), _version(self.run / FUSION))

    @property
    def edits(self) -> list[Edit]:
        """The edits that are in effect."""
        return resolve_aliases(without_undone(self.log.rows()), self._aliases)

    def unapplied(self) -> list[str]:
        """Name the videos whose edits have no effect, because they are missing, changed or held out."""
        return unapplied_edits(self.edits, {video.key for video in self.labels.videos.values()}, self.labels.actions)

    def state(self) -> dict[str, Any]:
        """Summarize the run for the page's header and sidebar."""
        edits = self.edits
        return self.labels.state(edits) | {
            "run": self.run.name,
            "kind": self.labels.kind,
            "classes": edit_classes(self.labels.classes, edits),
            "unapplied": self.unapplied(),
            "has_report": (self.run / "report.html").is_file(),
            "curve": self._curve,
            "is_stale": bool(edits or self._curve) and not is_up_to_date(self.run),
        }

    def _parse(self, request: Mapping[str, Any]) -> Edit:
        if request.get("action") in STUDY_ACTIONS:
            return parse_edit(request, "The class")
        video = self.labels.videos.get(request.get("video", ""))
        if video is None or request.get("action") not in self.labels.actions:
            raise UserError("This edit does not fit a video of the run. Reload the page.")
        identity = {column: value for column, value in video.key._asdict().items() if value is not None}
        return parse_edit({**request, **identity, "path": _as_text(video.name)}, video.name)

    def save(self, requests: Sequence[Mapping[str, Any]]) -> int:
        """Validate and save the edits of one step, and return its id.

        Args:
            requests: Fields of ``Edit``, the handle of the ``video``, and optionally the ``revision`` that was shown.

        Raises:
            UserError: If an edit or a new name is invalid, or if another tab has edited the video since.
        """
        edits = [self._parse(request) for request in requests]
        names = {name for edit in edits for name in (*edit.labels, edit.name) if name}
        for name in names.difference(edit_classes(self.labels.classes, self.edits)):
            check_name(name)
            if isinstance(self.labels, Recordings) and name.lower() in (ANNOTATED, BACKGROUND):
                raise UserError(f"`{name}` has another meaning in files of labels. Choose another name.")

        def check_revisions() -> None:
            latest = revisions(self.edits)
            for request, edit in zip(requests, edits, strict=True):
                if request.get("revision") not in (None, latest.get(edit.key, 0)):
                    raise UserError(f"Not saved: {edit.path} was edited in another tab. Reload the page to see that.")

        return self.log.append(edits, check=check_revisions)

    def _read_regions(self) -> dict[str, list[Region]]:
        return read_regions(self._regions) if self._regions and self._regions.is_file() else {}

    def regions(self, video: ReviewVideo) -> list[Region]:
        """Return all regions of a video's file."""
        return regions_for(self._read_regions(), video.file)

    def _portable_path(self, file: str) -> str:
        """Name a video by its path below the folder of videos, which stays valid when the project is moved."""
        roots = [root for root in self._video_folders if file.startswith(f"{root}/")]
        return file.removeprefix(f"{roots[0]}/") if roots else file

    def set_regions(self, video: ReviewVideo, boxes: Mapping[str, Sequence[float]], for_all: bool) -> None:
        """Replace the regions of a video's file. Each is then a recording that can be coded at once.

        Args:
            video: The recording on which they were drawn.
            boxes: Left, top, width and height in pixels, by name.
            for_all: Whether they also apply to all videos without regions of their own.
        """
        if self._regions is None:
            raise UserError("Regions apply to recordings, but the videos of this run are clips.")
        with self._lock:
            if self._fit and self._fit.poll() is None:
                raise UserError("Regions cannot change during training. Wait for it, or cancel it.")
            previous = self._read_regions()
            regions = {path: saved for path, saved in previous.items() if not names_video(path, video.file)}
            drawn = [make_region(name, box, "Region") for name, box in boxes.items()]
            regions[ALL_VIDEOS if for_all else self._portable_path(video.file)] = drawn

            write_regions(self._regions, regions)
            try:
                self._load()
            except UserError:
                write_regions(self._regions, previous)
                raise

    def results(self, by_subject: bool = False) -> pd.DataFrame:
        """Return the bouts per recording or per subject, or one row per clip (docs/review.md)."""
        if isinstance(self.labels, Recordings):
            return self.labels.results(self.edits, by_subject)
        if by_subject:
            raise UserError("--by-subject applies to recordings. The table of clips has a column `subject`.")
        return self.labels.results(self.edits)

    def results_csv(self, by_subject: bool = False) -> bytes:
        """Return ``results`` as a CSV that is safe to open in a spreadsheet."""
        return str(self.results(by_subject).map(_as_text).convert_dtypes().to_csv(index=False)).encode()

    def merged_labels(self) -> bytes:
        """Return the user's labels with the edits applied, as a CSV that ``fit`` reads."""
        return _table(list(self.labels.rows(self.edits)), ["group", "subset"])

    def selection(self, num_next: int | None, num_doubtful: int | None) -> bytes:
        """Return as a CSV what the page would show first: to label next if ``num_next`` is given, else to check."""
        rows = self.labels.batch(self.edits, num_next) if num_next else self.labels.suspects(self.edits)[:num_doubtful]
        if not rows:
            raise UserError(f"{self.run} has nothing to select: all is labeled, or there are too few labels to check.")
        for row in rows:
            row["label"] = "|".join(row.get("labels", ()))
            row["suggestion"] = "|".join(row.get("prediction") or ())
        return _table(rows, ["suggestion", "reason"])

    def retrain(self) -> dict[str, Any]:
        """Start ``fit`` in the background with the run's options, unless it is running already."""
        with self._lock:
            if self._fit is None or self._fit.poll() is not None:
                command = [sys.executable, "-m", "pipeline_lib", "fit", str(self.run)]
                with self._fit_log.open("wb") as log:
                    self._fit = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        return self.training()

    def cancel(self) -> dict[str, Any]:
        """Stop the retraining. Its finished jobs are kept."""
        with self._lock:
            if self._fit:
                self._fit.terminate()
        return self.training()

    def training(self) -> dict[str, Any]:
        """Describe the last retraining, whose ``exit_code`` is None while it runs.

        Load any new results, also those of a ``fit`` on the command line.
        """
        with self._lock:
            exit_code = self._fit.poll() if self._fit else 0
            if exit_code == 0 and self._results_version() != self._loaded_version:
                self._load()
            return {"exit_code": exit_code, "log": self._fit and self._fit_log.read_text(errors="replace")}
