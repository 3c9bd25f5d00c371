"""Hold an output folder of ``flowdistill fit`` open for review: save edits, retrain, and keep the learning curve."""

import json
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import chdir
from datetime import datetime
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.atomic import write_bytes, write_json
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.ledger import artifact_lock
from pipeline_lib.artifacts.provenance import artifact_digest
from pipeline_lib.config.fusions import NAME, run_layout
from pipeline_lib.config.load import find_project
from pipeline_lib.data.labels.edits import Edit, parse_edit, read_log, to_csv, without_undone
from pipeline_lib.data.manifest.content import file_identity
from pipeline_lib.fit.report import read_results
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.review.clips import Clips
from pipeline_lib.review.recordings import Recordings
from pipeline_lib.utils.errors import UserError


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

    def append(self, edits: Sequence[Edit], id: int | None = None) -> int:
        """Add the rows of one step, and return its id once they are on the disk.

        The whole file is replaced atomically, so that neither a crash nor a concurrent ``fit`` sees half a step.
        """
        with self._lock, artifact_lock(self.path):
            rows = self.rows()
            id = id or 1 + max((row.id for row in rows), default=0)
            time = datetime.now().astimezone().isoformat(timespec="seconds")
            rows = rows + [edit.model_copy(update={"id": id, "time": time}) for edit in edits]
            write_bytes(self.path, to_csv(Edit.model_fields, map(vars, rows)))
            self._rows = rows
            self._version = _version(self.path)
        return id


def _table(rows: Sequence[Mapping[str, Any]], other_columns: Sequence[str]) -> bytes:
    """Format rows of videos as a CSV. Whole clips get no times, because ``fit`` would take those for events."""
    times = ["start", "end"] if any(row.get("end") for row in rows) else []
    return to_csv(["path", "label", *times, *other_columns], rows)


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
        self._project = find_project().absolute()
        self._fit: subprocess.Popen[bytes] | None = None
        self._lock = threading.Lock()
        self._fit_log = self.run / "review" / "retrain.log"
        self._fit_log.parent.mkdir(exist_ok=True)
        self._load()

    def _load(self) -> None:
        """Read the results of the last ``fit``, and add its model to the curve."""
        with chdir(self.run):
            plan = load_plan(self._project, [self.run / "config.yaml"], requested=())
            spec = plan.fusion(NAME)
            dataset = plan.configuration.datasets[spec.fusion.dataset]
            layout = Layout(self.run / plan.layout.root)
            if not dataset.edits:
                raise UserError(f"{self.run}/config.yaml: set datasets.{spec.fusion.dataset}.edits to edits.csv.")
            if not all(shard.is_file() for shard in spec.embedding_shards(layout)):
                raise UserError(f"{self.run} has no features yet. Run `flowdistill fit` again, which resumes.")
            self.log = EditLog(self.run / dataset.edits)
            self.labels = (Recordings if dataset.window else Clips)(dataset, spec, layout)
        self._summary = layout.summary(spec.fusion.dataset)
        self._model = layout.fusion(NAME)
        self._loaded_version = self._results_version()
        curve_file = self.run / "review" / "curve.json"
        self._curve = json.loads(curve_file.read_bytes()) if curve_file.is_file() else []
        if not self._model.is_file():
            return
        model = artifact_digest(self._model)
        if not self._curve or self._curve[-1]["model"] != model:
            results = read_results(self._model)
            metric = results["metric"]
            accuracy = results["models"][results["final"]][metric]
            point = {"model": model, "metric": metric, "accuracy": accuracy, "held_out": results["held_out"]}
            self._curve.append(point | self.labels.curve_point(self.edits))
            write_json(curve_file, self._curve)

    def _results_version(self) -> tuple[int, int]:
        return max(_version(self._summary), _version(self._model))

    @property
    def edits(self) -> list[Edit]:
        """The edits that are in effect."""
        return without_undone(self.log.rows())

    def state(self) -> dict[str, Any]:
        """Summarize the run for the page's header and sidebar."""
        edits = self.edits
        return self.labels.state(edits) | {
            "run": self.run.name,
            "kind": self.labels.kind,
            # Classes keep their order, and so their keys, when others are added.
            "classes": list(dict.fromkeys([*self.labels.classes, *(name for edit in edits for name in edit.labels)])),
            "curve": self._curve,
            "is_stale": _version(self.log.path) > _version(self._summary),
        }

    def save(self, requests: Sequence[Mapping[str, Any]]) -> int:
        """Validate and save the edits of one step, each of which names its ``video`` by key. Return the step's id."""
        edits = []
        for request in requests:
            video = self.labels.videos.get(request.get("video", ""))
            if video is None or request.get("action") not in self.labels.actions:
                raise UserError("This edit does not fit a video of the run. Reload the page.")
            identity = {column: value for column, value in video.key._asdict().items() if value is not None}
            edits.append(parse_edit({**request, **identity, "path": video.name}, video.name))
        return self.log.append(edits)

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
        """Start the command that made the run, unless it is running already."""
        with self._lock:
            if self._fit is None or self._fit.poll() is not None:
                command = [sys.executable, "-m", "pipeline_lib", "fit", str(self.run)]
                with self._fit_log.open("wb") as log:
                    self._fit = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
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
