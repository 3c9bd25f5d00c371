"""Merge the arguments of ``fit`` with the stored options of a run, and store the result once the fit has succeeded."""

import hashlib
import itertools
import logging
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Self

import pandas as pd

from flowdistill.encoders.backbones import pin_backbone
from flowdistill.fitting.extension import Decisions, Extension
from flowdistill.fitting.history import MODELS
from flowdistill.fitting.known_videos import find_labels, known_videos
from flowdistill.fitting.run_folder import RunState, are_videos_missing, infer_dataset, make_spec
from flowdistill.labels.source import CONFLICT_CHECK
from flowdistill.runs import trust
from flowdistill.runs.dataset import FitDataset
from flowdistill.runs.held_out import HELD_OUT
from flowdistill.runs.layout import FUSION, FUSION_REPORT, HEADER, RunLayout
from flowdistill.runs.options import (
    FitOptions,
    KnownVideo,
    LastFit,
    find_base,
    read_options,
    rebase,
    stored_options,
    write_options,
)
from flowdistill.runs.spec import BACKBONE_ALIASES, FitSpec, run_layout
from flowdistill.temporal.regions import parse_regions, write_regions
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.manifest.summarize import read_findings
from pipeline_lib.utils.errors import UserError, nearest
from pipeline_lib.utils.paths import AmbiguousMoveError, absolute_path, stored_path
from pipeline_lib.utils.platforms import relative_path
from pipeline_lib.utils.storage import as_path, is_remote

logger = logging.getLogger(__name__)

EXCLUDE_FROM_FINGERPRINT = True

_DATAFRAME_PREFIX = ".dataframe"


def check_output(run: Path) -> None:
    """Raise ``UserError`` if ``run`` is not a run and holds files that ``fit`` would replace."""
    if run_layout(run):
        return
    trust.check_links(run)
    if run.is_file() or RunLayout(run).config().exists():
        raise UserError(
            f"--output {run} was not created by `fit`. Choose a different folder. If it is a run, restore the first "
            f"line of its config.yaml, which begins with `{HEADER}`."
        )
    for name in (HELD_OUT, FUSION_REPORT, FUSION, MODELS):
        if (run / name).exists():
            raise UserError(f"`fit` would replace {run / name}. Choose a different --output.")


def _dataframe_csv(labels: pd.DataFrame, path_column: str, start: Path) -> tuple[bytes, str | None]:
    """Convert a DataFrame to a label file, with times in seconds and lists of classes as ``a|b``.

    Returns:
        The CSV, and the folder that its paths are relative to. If the videos share no folder, the paths are absolute.
    """
    if labels.empty or path_column not in labels or labels[path_column].isna().any():
        raise UserError(
            f"Each row of the DataFrame needs a video in the column `{path_column}`. If that column has a different "
            "name, pass columns={'path': NAME}."
        )

    def to_cell(cell: Any) -> Any:
        if isinstance(cell, timedelta):
            return cell.total_seconds()
        return "|".join(sorted(map(str, cell))) if pd.api.types.is_list_like(cell) else cell

    paths = [absolute_path(path, start) for path in labels[path_column]]
    folder = None
    # commonpath raises ValueError for paths on different drives.
    with suppress(ValueError):
        common = Path(os.path.commonpath([Path(path).parent for path in paths]))
        # The folder is searched for videos, which would take too long for a whole disk.
        if len(common.parts) > 2 and not any(map(is_remote, paths)):
            folder = common.as_posix()
            paths = [relative_path(path, common) for path in paths]

    # A missing label turns an integer column into floats, which would rename the class 1 to 1.0.
    table = labels.map(to_cell).convert_dtypes().assign(**{path_column: paths})
    return table.to_csv(index=False, lineterminator="\n").encode(), folder


def _pin(backbone: str) -> str:
    """Resolve a backbone to a fixed revision on the Hub, or to an absolute path. No weights are downloaded."""
    if backbone in BACKBONE_ALIASES and not Path(backbone, "config.json").is_file():
        return backbone
    try:
        return pin_backbone(backbone)
    except UserError as error:
        raise UserError(f"--backbone: {error} Alternatively, `--backbone none` needs no download.") from None


class PendingSources:
    """The options, labels and regions of one call of ``fit``. The run does not change until ``commit`` is called.

    Args:
        run: The absolute path of the run.
        labels: The first argument of ``fit``. If it is the run itself, the stored labels are used.
        given: The other options of this call. None means that the stored value is used.
        reset: The names of stored options to forget.
        force: Whether an existing run may switch to a different source of labels.
        extension: Supplies the labels, and checks the videos against them.

    Attributes:
        options: The merged options, with absolute paths.
        is_new: Whether the run had no options before.
        replaces_labels: Whether the labels come from a different file than before.
    """

    def __init__(
        self,
        run: Path,
        labels: str | Path | pd.DataFrame,
        given: Mapping[str, Any],
        reset: Sequence[str],
        force: bool,
        extension: Extension,
    ) -> None:
        self._run = run
        self.extension = extension
        self._layout = RunLayout(run)
        self._uncommitted_files: list[Path] = []
        self._videos: dict[str, KnownVideo] = {}
        self._given = {name: value for name, value in given.items() if value is not None}
        self._settle_move(labels)
        stored = read_options(run)
        self.is_new = stored is None
        self._stored = stored

        values = stored.model_dump() if stored else {}
        for name in reset:
            self._reset(values, name)
        more_labels = [*values.get("more_labels", ()), *map(absolute_path, self._given.get("more_labels", ()))]
        values |= self._given
        if "backbone" in self._given:
            values["backbone"] = _pin(values["backbone"])
        if "regions" in self._given:
            values["regions"] = self._stage_regions(values["regions"])

        dataframe = b""
        if isinstance(labels, pd.DataFrame):
            path_column = values.get("columns", {}).get("path", "path")
            dataframe, values["videos"] = _dataframe_csv(labels, path_column, Path(self._given.pop("videos", "")))
            # Each DataFrame gets its own file, so that writing the config switches the labels in one atomic step.
            labels = run / f"{_DATAFRAME_PREFIX}-{hashlib.sha256(dataframe).hexdigest()[:8]}.csv"
        if stored is None or absolute_path(labels) != run.as_posix():
            values["labels"] = absolute_path(labels)
        values["more_labels"] = [file for file in dict.fromkeys(more_labels) if file != values["labels"]]

        self.replaces_labels = stored is not None and stored.labels != values["labels"]
        if stored and self.replaces_labels:
            was_dataframe = Path(stored.labels).name.startswith(_DATAFRAME_PREFIX)
            if not force and not (dataframe and was_dataframe):
                self._check_same_source(as_path(stored.labels), as_path(values["labels"]))
            has_own_videos = was_dataframe or stored.labels == stored.videos or as_path(values["labels"]).is_dir()
            if has_own_videos and not dataframe:
                values["videos"] = self._given.get("videos")
        self.options = FitOptions.parse(values).map_paths(absolute_path)
        self._update_trust()
        if "videos" in self._given:
            self.options = self.options.model_copy(update={"labels": find_labels(run, self.options)})

        if dataframe:
            file = Path(self.options.labels)
            if not file.exists():
                self._uncommitted_files.append(file)
            write_bytes(file, dataframe)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for path in (*self._uncommitted_files, self._layout.staged_regions()):
            path.unlink(missing_ok=True)

    def _settle_move(self, labels: str | Path | pd.DataFrame) -> None:
        """If it is unclear which files a moved run means, let the files that this call names decide for all of them."""
        if not run_layout(self._run):
            return
        try:
            find_base(self._run)
        except AmbiguousMoveError:
            names = [*self._given.get("more_labels", ()), self._given.get("videos")]
            if not isinstance(labels, pd.DataFrame):
                if absolute_path(labels) == self._run.as_posix():
                    raise
                names.append(labels)
            former = Path(LastFit.read(self._run).folder)
            stored = stored_options(self._run).paths
            left_behind = {absolute_path(path, former) for path in stored}
            left_behind -= {absolute_path(path, self._run) for path in stored}
            means_former = any(absolute_path(name) in left_behind for name in names if name)
            rebase(self._run, former if means_former else self._run)

    def _update_trust(self) -> None:
        """Trust the plug-ins and files that this call names, and refuse stored plug-ins that are not trusted."""
        plugins = self.options.available_plugins
        if "plugins" in self._given:
            for source in plugins:
                trust.trust_own_plugin(self._run, source)
        else:
            trust.check_plugins(self._run, plugins)
            trust.refresh_own_plugins(plugins)

        for name, path in {"sheet": self.options.sheet, "regions": self.options.regions}.items():
            if path and name in self._given:
                trust.trust_file(self._run, path)

    def _reset(self, values: dict[str, Any], name: str) -> None:
        names = FitOptions.model_fields.keys() - {"labels"}
        # The command line spells repeatable options in the singular.
        name = f"{name}s" if f"{name}s" in names else name
        if name not in names:
            raise UserError(f"--reset: `{name}` is not an option that a run stores. {nearest(name, names)}")
        values.pop(name, None)
        if name == "regions":
            self._given.setdefault("regions", [])

    def _check_same_source(self, stored: Path, given: Path) -> None:
        """Guard against a mistaken ``--output``. Labels that have merely been moved need no confirmation."""
        if stored.exists() and stored.resolve() != given.resolve():
            raise UserError(
                f"{self._run} takes its labels from {stored}. Choose a different --output, or pass --force to switch "
                "this run to the new labels. Its other options, its edits and its earlier models are kept."
            )

    def _stage_regions(self, arguments: Sequence[str]) -> str:
        """Return the file with the given regions. A user's own CSV is used in place, so later changes to it apply."""
        if len(arguments) == 1 and Path(arguments[0]).is_file():
            return arguments[0]
        write_regions(self._layout.staged_regions(), parse_regions(arguments))
        return self._layout.staged_regions().as_posix()

    def _commit_regions(self) -> None:
        """Replace the run's ``regions.csv``. The old one may have been drawn by hand, so it is kept as a backup."""
        content = self._layout.staged_regions().read_bytes()
        regions = self._layout.regions()
        if regions.is_file() and regions.read_bytes() != content:
            backups = (regions.with_suffix(f".{number}.csv") for number in itertools.count(1))
            backup = next(path for path in backups if not path.exists())
            write_bytes(backup, regions.read_bytes())
            logger.info(f"The previous regions were saved as {backup}.")
        write_bytes(regions, content)
        self.options = self.options.model_copy(update={"regions": None})

    def _compare_with_last_fit(self, dataset: FitDataset) -> None:
        """Raise ``UserError`` if clips would now be read as recordings or vice versa. Warn if the window changed."""
        last = LastFit.read(self._run)
        if not last.folder:
            return
        was, now = ("recordings" if window else "clips" for window in (last.window, dataset.window))
        if was != now and not self.options.kind:
            raise UserError(
                f"The videos of {self._run} used to be {was}, but would now be read as {now}. Check that the labels "
                f"are still in place, and pass `--kind {was}` or `--kind {now}`."
            )
        if was == now and last.window != dataset.window and not self.options.window:
            logger.warning(
                f"A window of {dataset.window:g} s suits the duration of these events, so it replaces the previous "
                f"{last.window:g} s. Features are specific to a window; pass `--window {last.window:g}` to keep it."
            )

    def _read(self, num_cores: int) -> FitSpec:
        dataset = infer_dataset(self._run, self.options, self.extension)
        return make_spec(self._run, self.options, dataset, self.extension, num_cores)

    def decide(self, accept: Sequence[str], archive: Sequence[str], num_cores: int) -> list[str]:
        """Accept replaced videos or archive their labels, and describe what was done. It is stored at once."""
        if self._stored is None:
            raise UserError("--accept-replacement and --archive-labels need an existing run.")
        # The decisions store some of the paths anew, and all of them have to start at the same folder.
        rebase(self._run, find_base(self._run))
        videos = None
        with suppress(UserError):
            videos = known_videos(self._read(num_cores))
        decisions = Decisions(accept, archive, has_regions="regions" in self._given)
        messages = self.extension.decide(self._run, self.options, videos, decisions)

        # The codings now refer to the new files and boxes, even if the rest of this fit fails.
        if self.options.regions == self._layout.staged_regions().as_posix():
            self._commit_regions()
        places = {"regions", "videos", "labels"} if "videos" in self._given else {"regions"}
        write_options(self._run, self._stored.model_copy(update=self.options.model_dump(include=places)))
        return messages

    def check(self, num_cores: int, dry_run: bool = False) -> FitSpec:
        """Read the labels and check the videos. Return a spec without encoders.

        Raises:
            UserError: If the labels cannot be read or need a decision. A conflict with the labels from ``review``
                stores the new options unless this is a ``dry_run``, so that ``resolve`` sees the same conflict.
        """
        try:
            spec = self._read(num_cores)
        except UserError as error:
            try:
                self.extension.check_videos(self._run, self.options, None)
            except UserError as changes:
                raise UserError(f"{error}\n\n{changes}") from None
            if not are_videos_missing(self._run):
                raise
            raise UserError(
                f"{error}\nIf the videos are in another folder, pass `--videos FOLDER`. If you have converted a "
                "recording, pass `--accept-replacement NAME=FILE`."
            ) from None
        self._compare_with_last_fit(spec.dataset)
        self._videos = known_videos(spec)
        self.extension.check_videos(self._run, self.options, self._videos)

        errors = {finding.check: finding.found for finding in read_findings(spec.manifest)}
        if CONFLICT_CHECK in errors:
            is_changed = self.options != self._stored
            if not dry_run:
                state = RunState.read(self._run)
                self.commit(RunState(spec=spec.model_copy(update={"encoders": state.spec.encoders if state else {}})))
            hint = " First repeat this command without --dry-run, which stores the new options."
            raise UserError(errors[CONFLICT_CHECK] + (hint if dry_run and is_changed else ""))
        return spec

    def commit(self, state: RunState) -> FitSpec:
        """Store the options, labels and regions in the run together with its new state, and return the stored spec."""
        spec = state.spec
        self._uncommitted_files.clear()
        if self.options.regions == self._layout.staged_regions().as_posix():
            self._commit_regions()
            regions = self._layout.regions().as_posix() if spec.window else None
            spec = spec.model_copy(update={"dataset": spec.dataset.model_copy(update={"regions": regions})})
        write_options(self._run, self.options)

        stored = partial(stored_path, run=self._run)
        moves = spec.dataset.whereabouts.moved
        LastFit(
            folder=self._run.as_posix(),
            window=spec.window,
            label_files=[stored(file) for file in spec.dataset.label_files if file not in self.options.more_labels],
            files={stored(path): video for path, video in self._videos.items()},
            moved={stored(old): stored(new) for old, new in moves.items() if new in self._videos},
        ).write(self._run)
        state.model_copy(update={"spec": spec}).write()
        return spec
