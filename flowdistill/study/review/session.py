"""Open a run of ``flowdistill fit`` for review: save edits, retrain the model, and record the learning curve."""

import json
import logging
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import pandas as pd

from flowdistill.fitting.evaluation import read_results
from flowdistill.fitting.history import current_model
from flowdistill.fitting.run_state import current_dataset, inputs_version, is_up_to_date, open_run
from flowdistill.fitting.status import clear_fit_status, read_fit_status
from flowdistill.labels.paths import Relocation, VideoIndex, label_folders
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.spec import run_layout
from flowdistill.runs.trust import check_editable
from flowdistill.study.codings.base import MISSING_CLASS_WARNING, Codings
from flowdistill.study.codings.edits import CONFLICT_ACTIONS, STUDY_ACTIONS, Edit
from flowdistill.study.codings.export import format_export, format_table
from flowdistill.study.codings.recordings import UNNAMED
from flowdistill.study.codings.store import CodingStore
from flowdistill.study.extension import StudyExtension
from flowdistill.study.formulas import is_formula
from flowdistill.study.measures.results import StudyResults
from flowdistill.study.review import blind
from flowdistill.study.review.recordings_view import Recordings
from flowdistill.study.review.videos import ReviewVideo
from flowdistill.study.sheet import Sheet, complete_sheet, set_subject, write_sheet
from flowdistill.temporal.regions import (
    ALL_VIDEOS,
    Region,
    make_region,
    names_video,
    read_regions,
    regions_for,
    write_regions,
)
from pipeline_lib.artifacts.atomic import unshare, write_bytes, write_json
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.job_status import JobStatus
from pipeline_lib.artifacts.provenance import artifact_digest
from pipeline_lib.datasets.label_tables import split_labels
from pipeline_lib.datasets.reserved_labels import ANNOTATED, BACKGROUND, MARKERS
from pipeline_lib.utils.caches import python_environment
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import user_name
from pipeline_lib.utils.process_tree import stop_process_tree
from pipeline_lib.utils.storage import as_path

if TYPE_CHECKING:
    from flowdistill.study.review.clips_view import Clips

logger = logging.getLogger(__name__)


def check_name(name: str) -> None:
    """Raise ``UserError`` if the name of a class or subject would not survive a round trip through a CSV file."""
    if is_formula(name):
        raise UserError(f"Spreadsheets would run {name!r} as a formula. Choose a name with a different beginning.")
    if split_labels(name) != [name]:
        raise UserError(f"{name!r} would be read as a list. Write it without ; or | and without brackets around it.")


class Session:
    """An output folder of ``fit`` that is open for review.

    Args:
        run: The folder.
        coder: The person whose labels are shown and edited. By default, these are the labels used for training.
        is_blind: Whether to hide names, treatments, predictions and other coders' labels from ``coder``.

    Attributes:
        labels: The run's videos with their labels.
        store: The work that has been done on the page.
        dataset: Where the labels and videos are.
    """

    labels: "Recordings | Clips"

    def __init__(self, run: Path, coder: str | None = None, is_blind: bool = False) -> None:
        if run_layout(run) is None:
            raise UserError(f"{run} is not an output folder of `fit`. Run `flowdistill fit VIDEOS -o {run}` first.")
        self.run = run.absolute()
        self._fit: subprocess.Popen[bytes] | None = None
        self._lock = threading.Lock()
        self._fit_log = self.run / "review" / "retrain.log"
        self._fit_log.parent.mkdir(exist_ok=True)
        self._is_canceled = False
        self.store = CodingStore(RunLayout(self.run).codings())
        self.extension = StudyExtension(self.store)
        self._load()

        self.coder = None if coder is None else self._coder_name(coder)
        self.is_blind = is_blind
        if is_blind and not (coder and isinstance(self.labels, Recordings)):
            raise UserError("--blind needs a run on recordings, and the name of the coder in --coder.")

    def _coder_name(self, name: str) -> str:
        """Validate a coder's name. If it differs from a known name only in case, return the known spelling."""
        if not name.strip():
            raise UserError("The name of a coder cannot be empty.")
        check_name(name.strip())
        known = self.labels.coders() if isinstance(self.labels, Recordings) else []
        return next((coder for coder in known if coder.casefold() == name.strip().casefold()), name.strip())

    def _load(self) -> None:
        """Read the current labels and the results of the last ``fit``, and add its model to the curve."""
        self.store.refresh()
        spec = open_run(self.run, self.extension)
        dataset = current_dataset(spec, self.extension)
        spec = spec.model_copy(update={"dataset": dataset})
        version = inputs_version(self.run, dataset)
        weights = current_model(self.run)
        if spec.window:
            self.labels = Recordings(spec, weights, self.store)
        else:
            # Only clips need torch and scikit-learn, which take longer to import than a large study takes to load.
            from flowdistill.study.review.clips_view import Clips

            self.labels = Clips(spec, weights, self.store)

        self.dataset = dataset
        self._loaded_version = version
        self._regions = self.run / dataset.regions if dataset.regions else None
        self._sheet = self.run / dataset.sheet if dataset.sheet else None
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
            self._curve.append(point | self.labels.curve_point())
            write_json(curve_file, self._curve)

    @property
    def recordings(self) -> Recordings:
        """The run's recordings. Raises ``UserError`` if the run has clips instead."""
        if not isinstance(self.labels, Recordings):
            raise UserError(f"This feature needs recordings, but {self.run.name} is a run on clips.")
        self.store.refresh()
        return self.labels

    @property
    def codings(self) -> Codings:
        """The current labels, including the edits that other processes have saved."""
        self.store.refresh()
        return self.labels.codings

    def revision(self, video: ReviewVideo) -> int:
        """Return the version of a video's labels. The page sends it back, so that stale edits are detected."""
        return self.labels.codings.revision(self.labels.target(video), self.coder)

    def with_revisions(self, rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Add the ``revision`` to rows that name a ``video``."""
        return [row | {"revision": self.revision(self.labels.videos[row["video"]])} for row in rows]

    def _blinding(self) -> blind.Blinding:
        return blind.Blinding(self.coder or "", self.labels.videos)

    def state(self) -> dict[str, Any]:
        """Summarize the run for the page, as described by ``State`` in ``static/types.d.ts``."""
        with self.store.lock:
            codings = self.codings
            state = self.labels.state(self.coder) if isinstance(self.labels, Recordings) else self.labels.state()
            state |= {
                "run": self.run.name,
                "kind": self.labels.kind,
                "coder": self.coder,
                "is_blind": self.is_blind,
                "classes": codings.classes,
                "styles": {name: style.model_dump() for name, style in codings.styles.items()},
                "missing_classes": codings.missing_classes(),
                "warnings": [*self._video_warnings(), *codings.warnings()],
                "conflicts": [{"title": one.title, "difference": one.difference} for one in codings.conflicts()],
                "has_report": (self.run / "report.html").is_file(),
                "curve": self._curve,
                "is_stale": bool(self.store.records or self._curve)
                and not is_up_to_date(self.run, self.extension, self.dataset),
            }
        return self._blinding().state(state) if self.is_blind else state

    def _video_warnings(self) -> list[str]:
        return self.labels.video_warnings() if isinstance(self.labels, Recordings) else []

    def warnings(self) -> list[str]:
        """Describe the stored labels that have no effect."""
        codings = self.codings
        return [
            *self._video_warnings(),
            *codings.warnings(),
            *map(MISSING_CLASS_WARNING.format, codings.missing_classes()),
        ]

    def check_conflicts(self) -> None:
        """Raise ``UserError`` if the user has to make a choice before the labels can be used."""
        errors = self.codings.errors()
        if errors:
            raise UserError("\n".join(errors))

    def batch(self, size: int) -> list[dict[str, Any]]:
        """Choose up to ``size`` clips or spans to label next."""
        self.store.refresh()
        if isinstance(self.labels, Recordings):
            return self.labels.batch(size, self.coder)
        return self.labels.batch(size)

    def recording(self, video: ReviewVideo) -> dict[str, Any]:
        """Return a recording's data for the editor, in the format of ``Recording`` in ``static/types.d.ts``."""
        with self.store.lock:
            self.store.refresh()
            recording = self.recordings.recording(video, self.coder) | {"revision": self.revision(video)}
        recording["regions"] = self.regions(video)
        return self._blinding().recording(recording) if self.is_blind else recording

    @property
    def author(self) -> str:
        """The name under which edits are saved: the coder, or else the login name."""
        return self.coder or user_name() or ""

    def _parse(self, request: Mapping[str, Any]) -> tuple[ReviewVideo | None, Edit]:
        """Validate a request, and return its video and its edit. The coder is set here, never taken from the page."""
        action = request.get("action")
        row = {**request, "coder": ""}
        if self.is_blind:
            if action not in blind.ACTIONS:
                raise UserError("This edit is not available in blind mode.")
            row["source"] = "blind"
        if action in STUDY_ACTIONS:
            return None, Edit.parse(row, "Invalid edit")

        video = self.labels.videos.get(request.get("video", ""))
        if video is None or action not in self.labels.actions:
            raise UserError("This edit does not belong to any video of the run. Reload the page.")
        if request.get("revision") not in (None, self.revision(video)):
            raise UserError("This video was edited in another tab. Reload the page to see those edits.")
        if isinstance(self.labels, Recordings):
            row["coder"] = self.coder or self.labels.edited(video).coder
        return video, Edit.parse(row, "Invalid edit")

    def _check_class_name(self, name: str) -> None:
        check_name(name)
        is_reserved = name.lower() in (ANNOTATED, BACKGROUND) or name.startswith(MARKERS)
        if is_reserved and isinstance(self.labels, Recordings):
            raise UserError(f"The name `{name}` is reserved in label files. Choose a different one.")

    def _granted_checks(self, requests: Iterable[Mapping[str, Any]]) -> Iterator[dict[str, Any]]:
        """Complete the requests to mark a recording as checked, but drop them while it has an open suggestion."""
        for request in requests:
            video = self.recordings.videos.get(request.get("video", ""))
            if video is None:
                raise UserError("This edit does not belong to any video of the run. Reload the page.")
            labels = self.recordings.suggested_classes(video)
            if labels and not self.recordings.open_suggestions(video):
                for span in self.recordings.familiar_time(video):
                    yield {"action": "checked", "video": video.handle, "label": "|".join(labels), **span._asdict()}

    def save(self, requests: Sequence[Mapping[str, Any]]) -> int:
        """Validate and save the edits of one step, and return the step's id once it is on disk.

        Args:
            requests: Fields of ``Edit``, the handle of the ``video``, and optionally the ``revision`` that was shown.
                The action ``checked`` needs only the video, and is ignored if the step leaves a suggestion there.

        Raises:
            UserError: If an edit or a new name is invalid, if the video has since been edited in another tab, or if
                its labels are in conflict with the label file.
        """
        with self.store.transaction(self.author) as step:
            labels = self.labels
            classes = labels.codings.classes

            def apply(requests: Iterable[Mapping[str, Any]]) -> None:
                edits = []
                for video, edit in map(self._parse, requests):
                    edits.append((labels.target(video) if video else None, edit))
                    step.notes.append(({"video": video.name} if video else {}) | edit.model_dump(exclude_defaults=True))
                labels.codings.apply([edits])

            apply(request for request in requests if request.get("action") != "checked")
            apply(self._granted_checks(request for request in requests if request.get("action") == "checked"))
            for name in set(labels.codings.classes).difference(classes):
                self._check_class_name(name)
        return step.id

    def resolve(self, keep: str, titles: Sequence[str]) -> int:
        """Resolve conflicts between the page and the label file, and return the step's id.

        Args:
            keep: ``page`` or ``file``. The page's version is copied to the history before it is discarded.
            titles: The titles of the conflicts.
        """
        if f"keep_{keep}" not in CONFLICT_ACTIONS:
            raise UserError("Keep either the labels of the `page` or those of the `file`.")
        with self.store.transaction(self.author) as step:
            codings = self.labels.codings
            conflicts = [conflict for conflict in codings.conflicts() if conflict.title in titles]
            if {conflict.title for conflict in conflicts} != set(titles):
                raise UserError("This conflict no longer exists. Reload the page.")
            for conflict in conflicts:
                choice = {"action": f"keep_{keep}", "coder": conflict.coder, "label": conflict.label}
                edit = Edit.parse(choice, "Invalid edit")
                codings.apply([[(conflict.target, edit)]])
                step.notes.append({"video": conflict.name} | edit.model_dump(exclude_defaults=True))
        return step.id

    def undo(self, id: int, action: Literal["undo", "redo"] = "undo") -> None:
        """Undo or redo one of the steps that were saved in this session."""
        self.store.revert(id, self.author, action)

    def train_on(self, name: str) -> None:
        """Use a coder's labels for training and results, in all recordings that this person has coded."""
        coder = "" if name in ("", UNNAMED) else self._coder_name(name)
        known = self.recordings.coders()
        if coder not in known:
            names = ", ".join(other or UNNAMED for other in known) or "none"
            raise UserError(f"--train-on: {name} has not coded any recording. The coders of this run are: {names}.")
        self.save([{"action": "train", "name": coder}])

    def _rewrite(self, path: Path, write: Callable[[], None]) -> None:
        """Rewrite the sheet or the regions, and reload the run. If that fails, restore the file."""
        check_editable(self.run, path)
        with self._lock:
            if self._fit and self._fit.poll() is None:
                raise UserError(f"{path.name} cannot be changed during training. Wait for the training, or cancel it.")

            original = path.read_bytes() if path.is_file() else None
            write()
            try:
                self._load()
            except BaseException:
                if original is None:
                    path.unlink()
                else:
                    write_bytes(path, original)
                raise

    def _complete_sheet(self) -> Sheet:
        if self._sheet is None:
            raise UserError(f"{self.run.name} has no sheet. Only runs on recordings have one.")
        return complete_sheet(self._sheet, self.recordings.observations, Relocation.of(self.dataset))

    def sheet(self) -> dict[str, Any]:
        """Return the study sheet for editing, with a row for each recording that the file does not list yet."""
        sheet = self._complete_sheet()
        rows = [[row[column] for column in sheet.columns] for row in sheet.rows]
        version = digest([sheet.columns, rows])
        return {"name": sheet.path.name, "version": version, "columns": sheet.columns, "rows": rows}

    def save_sheet(self, columns: list[str], rows: Sequence[Sequence[str]], version: str) -> None:
        """Replace the study sheet.

        Args:
            columns: The header.
            rows: The cells of each row.
            version: The version of the sheet that was edited, from ``sheet``.

        Raises:
            UserError: If a row is invalid, or if the file has changed in the meantime. The file then stays as it was.
        """
        path = self._complete_sheet().path
        if version != self.sheet()["version"]:
            raise UserError(f"{path.name} has changed since you opened it. Click Discard to load the new version.")
        sheet = Sheet(path, columns, [dict(zip(columns, row, strict=True)) for row in rows])
        self._rewrite(path, partial(write_sheet, sheet))

    def set_subject(self, video: ReviewVideo, subject: str) -> None:
        """Enter the subject of a recording in the study sheet."""
        if subject:
            check_name(subject)
        sheet = self._complete_sheet()
        set_subject(
            sheet,
            self.recordings.edited(video).observation,
            subject,
            self.recordings.observations,
            Relocation.of(self.dataset),
        )
        self._rewrite(sheet.path, partial(write_sheet, sheet))

    def video_index(self) -> VideoIndex:
        """Index the videos, in order to read the paths of the regions as ``fit`` does."""
        folders = [folder for folder in self.dataset.videos if as_path(folder).is_dir()]
        return VideoIndex(
            folders, self.dataset.is_relocated, label_folders(self.dataset), self.dataset.whereabouts.paths
        )

    def _read_regions(self) -> dict[str, list[Region]]:
        return read_regions(self._regions) if self._regions and self._regions.is_file() else {}

    def regions(self, video: ReviewVideo) -> list[Region]:
        """Return all regions of a video's file."""
        regions = self._read_regions()
        return regions_for(self.video_index().relocate_regions(regions) if any(regions) else regions, video.file)

    def set_regions(self, video: ReviewVideo, boxes: Mapping[str, Sequence[float]], for_all: bool) -> None:
        """Replace the regions of a video's file. Each region immediately becomes a recording that can be coded.

        Args:
            video: The recording on which the regions were drawn.
            boxes: Left, top, width and height in pixels, by name.
            for_all: Whether the regions also apply to every video that has none of its own.
        """
        if self._regions is None:
            raise UserError("Regions apply to recordings, but the videos of this run are clips.")
        index = self.video_index()
        regions = {}
        for path, saved in self._read_regions().items():
            current_paths = index.relocate_regions({path: saved})
            if not any(names_video(current, video.file) for current in current_paths):
                regions[path] = saved
        drawn = [make_region(name, box, "Region") for name, box in boxes.items()]
        regions[ALL_VIDEOS if for_all else index.region_path(video.file)] = drawn
        self._rewrite(self._regions, partial(write_regions, self._regions, regions))

    def results(self) -> StudyResults | pd.DataFrame:
        """Return the results of a study of recordings, or a table with one row per clip."""
        self.refresh()
        self.check_conflicts()
        results = self.labels.results()
        if (
            isinstance(results, StudyResults)
            and results.is_outdated
            and is_up_to_date(self.run, self.extension, self.dataset)
        ):
            return replace(results, is_outdated=False)
        return results

    def merged_labels(self, coder: str | None = None) -> bytes:
        """Return the labels with the edits applied, as a CSV that ``fit`` reads. With a ``coder``, only theirs."""
        self.refresh()
        for error in self.codings.errors():
            logger.warning(f"{error} The export has the version from `review`.")
        if coder and coder not in self.recordings.coders():
            known = ", ".join(other or UNNAMED for other in self.recordings.coders()) or "none"
            raise UserError(f"{coder} has not coded any recording. The coders of this run are: {known}.")

        rows = [row for row in self.labels.rows() if coder in (None, row.get("coder"))]
        return format_export(rows, self.run.name)

    def selection(self, num_next: int | None, num_doubtful: int | None) -> bytes:
        """Return a CSV of the ``num_next`` videos to label next, or else of the ``num_doubtful`` labels to check."""
        rows = self.batch(num_next) if num_next else self.labels.suspects()[:num_doubtful]
        if not rows:
            raise UserError(f"{self.run} has nothing to select: everything is labeled, or too few labels exist.")
        for row in rows:
            row["label"] = "|".join(row.get("labels", ()))
            row["suggestion"] = "|".join(row.get("prediction") or ())
        return format_table(rows, ["suggestion", "reason"])

    def retrain(self) -> dict[str, Any]:
        """Start ``fit`` in the background with the run's options, unless it is running already."""
        with self._lock:
            if self._fit is None or self._fit.poll() is not None:
                self._is_canceled = False
                clear_fit_status(self.run)
                command = [sys.executable, "-X", "utf8", "-m", "flowdistill", "fit", str(self.run)]
                unshare(self._fit_log)
                with self._fit_log.open("wb") as log:
                    self._fit = subprocess.Popen(
                        command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=python_environment()
                    )
        return self.training()

    def cancel(self) -> dict[str, Any]:
        """Stop the retraining. The features that have been extracted so far are kept."""
        with self._lock:
            if self._fit and self._fit.poll() is None:
                self._is_canceled = True
                stop_process_tree(self._fit)
        return self.training()

    def refresh(self) -> None:
        """Load the run again if a ``fit`` has finished, or if another program has changed its labels or videos."""
        with self._lock:
            is_running = self._fit is not None and self._fit.poll() is None
            if not is_running and inputs_version(self.run, self.dataset) != self._loaded_version:
                self._load()

    def training(self) -> dict[str, Any]:
        """Return the status of the latest retraining, in the format of ``Training`` in ``static/types.d.ts``."""
        if self._fit is None:
            return {"is_running": False, "phase": "idle", "log": ""}
        is_running = self._fit.poll() is None
        status = read_fit_status(self.run) or JobStatus("fit", phase="checking")
        # A process that was killed could not report how it ended.
        if not is_running and status.phase in ("checking", "features", "training"):
            status = JobStatus("fit", phase="interrupted" if self._is_canceled else "failed")
        return {
            "is_running": is_running,
            "phase": status.phase,
            "done": status.count,
            "total": status.total,
            "seconds_left": status.seconds_left,
            "message": status.note,
            "log": self._fit_log.read_text("utf-8", "replace"),
        }
