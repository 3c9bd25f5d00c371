"""Build a run's ``FitSpec`` from its options and labels, and cache it for ``review`` and other commands.

A run's folder holds three kinds of files (docs/runs.md):

- The user's inputs cannot be recomputed: ``config.yaml``, ``codings/``, ``regions.csv`` and ``sheet.csv``.
- Everything in ``cache/`` is safe to delete, and is recomputed when needed.
- The models in ``models/`` are never modified.
"""

import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from flowdistill.encoders.store import clip_footage, observed_footage
from flowdistill.labels.listing import listed_recordings
from flowdistill.fitting.labels.reading import label_files, scan_dataset
from flowdistill.labels.source import LabelSource
from flowdistill.runs.dataset import FitDataset
from flowdistill.runs.layout import FUSION, RunLayout
from flowdistill.runs.options import FitOptions, LastFit, find_base, parse_options, path_resolver, read_options
from flowdistill.runs.spec import EncoderRecord, FeatureRequest, FitSpec, Footage
from flowdistill.temporal.regions import read_regions
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import digest, file_digest
from pipeline_lib.artifacts.locks import LockHeldError, artifact_lock
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.config.base import Section
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.errors import parsed
from pipeline_lib.datasets.matching import FileIndex
from pipeline_lib.utils import cpu
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.paths import absolute_path
from pipeline_lib.utils.platforms import shell_command
from pipeline_lib.utils.storage import as_path, is_remote
from pipeline_lib.video.content import file_identity, read_shard_list

EXCLUDE_FROM_FINGERPRINT = True


class RunState(Section):
    """The cached outcome of the latest ``fit``."""

    spec: FitSpec
    training_key: str = ""
    """The digest of everything that ``model`` was trained on."""
    model: str = ""
    """The SHA-256 of the resulting model file. It is empty if no model was trained."""

    @classmethod
    def read(cls, run: Path) -> "RunState | None":
        """Read the state of a run. Return None if it is missing or damaged."""
        with suppress(OSError, ValidationError):
            return _parse_state(RunLayout(run).state().read_bytes())
        return None

    def write(self) -> None:
        """Replace the state of the run."""
        write_bytes(self.spec.layout.state(), self.model_dump_json().encode())


@lru_cache(maxsize=1)
def _parse_state(content: bytes) -> RunState:
    # The review page asks after every edit whether the model is up to date.
    return RunState.model_validate_json(content)


@contextmanager
def locked(run: Path) -> Iterator[None]:
    """Hold the lock that lets only one ``fit`` or ``gc`` change a run at a time."""
    with ExitStack() as stack:
        try:
            stack.enter_context(artifact_lock(run / "fit", wait_seconds=0))
        except LockHeldError as error:
            raise UserError(f"`fit` is already running in {run}, as {error.holder}. Wait for it, or stop it.") from None
        yield


def editable_files(run: Path, options: FitOptions, has_recordings: bool) -> dict[str, str]:
    """Return the files that ``review`` writes, by their key in ``FitDataset``. They need not exist yet."""
    layout = RunLayout(run)
    files = {"codings": layout.codings().as_posix()}
    if has_recordings:
        files["regions"] = options.regions or layout.regions().as_posix()
        files["sheet"] = options.sheet or layout.sheet().as_posix()
    return files


def _labels_digest(dataset: FitDataset, source: LabelSource) -> str:
    """Digest everything that the labels are read from."""
    paths = [as_path(path) for path in [*dataset.label_files, dataset.regions, dataset.sheet] if path]
    reading = [list(dataset.annotations), dataset.columns, dataset.classes]
    return digest([source.edits_digest(dataset), reading, *(path.is_file() and file_digest(path) for path in paths)])


def _check_labels_exist(run: Path, options: FitOptions) -> None:
    """Raise ``UserError`` if label files are missing, with a command that keeps all the others."""
    files = [options.labels, *options.more_labels]
    missing = [file for file in files if not as_path(file).exists()]
    if not missing or not RunLayout(run).config().is_file():
        return

    kept = [file for file in files if file not in missing]
    reset = ["--reset", "more_labels"] if options.more_labels else []
    command = shell_command(["flowdistill", "fit", *(kept or ["LABELS"]), "-o", str(run), *reset])
    verb, pronoun = ("is", "it") if len(missing) == 1 else ("are", "them")
    remedy = f"name the new location with `{command}`."
    if kept:
        remedy = f"continue without {pronoun} with `{command}`. If a file has moved, add its new path after the others."
    raise UserError(f"{' and '.join(missing)} {verb} missing. Restore {pronoun}, or {remedy}")


def infer_dataset(run: Path, options: FitOptions, source: LabelSource, as_labeled: bool = False) -> FitDataset:
    """Infer the format, the video folders, the window and the number of folds from the current labels.

    With ``as_labeled``, a recording that is missing or has been replaced is read as it was when it was labeled.
    """
    # This raises an error if it is unclear which files a moved run means.
    find_base(run)
    _check_labels_exist(run, options)
    for name, path in options.model_dump(include={"regions", "sheet", "videos"}, exclude_none=True).items():
        if not as_path(path).exists():
            option = "region" if name == "regions" else name
            raise UserError(f"{path} does not exist. Give its new location with --{option}, or pass --reset {option}.")

    files = {name: Path(path) for name, path in editable_files(run, options, has_recordings=True).items()}
    existing = {name: path for name, path in files.items() if path.is_file()}
    scan = scan_dataset(
        as_path(options.labels),
        options.kind,
        options.columns,
        options.classes,
        regions=files["regions"] if "regions" in existing and read_regions(files["regions"]) else None,
        sheet=existing.get("sheet"),
        videos=options.videos,
        codings=files["codings"],
        source=source,
        more_labels=list(map(as_path, options.more_labels)),
        whereabouts=source.whereabouts(run, options, as_labeled),
    )
    if options.window and not scan.recordings:
        raise UserError("--window applies to recordings, but these videos are read as clips. Pass `--reset window`.")

    # If there is a held-out set, the folds only serve to find doubtful labels.
    has_held_out_set = any(video.subsets[0] in ("test", "validation") for video in scan.videos)
    settings: dict[str, Any] = {
        "cross_validation": options.folds or (2 if has_held_out_set else 3),
        "min_frames": 2,
        "num_shards": 1,
    }
    if scan.recordings:
        # Corrupt frames are found while the features are extracted, which saves decoding every recording twice.
        settings |= {"window": options.window or scan.dataset.window, "probe": "headers"}
    settings |= editable_files(run, options, bool(scan.recordings)) | options.dataset
    return parsed(FitDataset, scan.dataset.model_dump() | settings, f"{RunLayout(run).config()}: dataset")


def make_spec(run: Path, options: FitOptions, dataset: FitDataset, source: LabelSource, num_cores: int) -> FitSpec:
    """Check and split the videos, and identify each by its content. The spec has no encoders yet.

    The manifest is written to a new folder, so that the folds never depend on an earlier fit and a failed fit does not
    affect processes that are reading the previous manifest.

    Args:
        run: The absolute path of the run.
        options: The options of this fit.
        dataset: The result of ``infer_dataset``.
        source: Supplies the labels.
        num_cores: The number of processes that probe videos.
    """
    # The data checks are slow to import, and opening a run seldom needs them.
    from flowdistill.fitting.labels.manifest import DATASET_NAME, build_inventory

    # At 270 pixels, the tightest zoom still matches the resolution of the motion encoder. Backbones need more.
    short_side = options.short_side or (270 if dataset.window else 360)

    layout = RunLayout(run)
    spec = FitSpec(
        run=run,
        dataset=dataset,
        manifest=layout.manifests() / secrets.token_hex(4),
        # The labels are hashed before they are read, so that an edit during the fit marks the model as outdated.
        labels_digest=_labels_digest(dataset, source),
        frame_format=FrameFormat(short_side=short_side, fps=30, jpeg_quality=100),
        class_weights=options.class_weights,
    )
    try:
        build_inventory(dataset, spec.manifest, layout.probes(), num_cores, source)
    except UserError as error:
        error.args = (str(error).replace(f"datasets.{DATASET_NAME}.", "dataset."),)
        raise

    footage: dict[str, Footage] = {}
    if dataset.window:
        for id, recording in listed_recordings(spec.manifest).items():
            footage[id] = observed_footage(recording.observation, recording.seconds - recording.start)
        return spec.model_copy(update={"footage": footage})

    entries = read_shard_list(spec.video_list)
    footage = {entry["id"]: clip_footage(entry) for entry in entries}
    accepted = [entry["id"] for entry in entries if entry["is_accepted"]]
    return spec.model_copy(update={"footage": footage, "accepted_suggestions": accepted})


def current_encoders(run: Path) -> dict[str, EncoderRecord]:
    """Return the encoders of a run's current model, which after a restore may differ from those of the latest fit."""
    if not (run / FUSION).is_file():
        return {}
    return {name: EncoderRecord(**record) for name, record in read_metadata(run / FUSION)["config"]["encoders"].items()}


def _inside(run: Path, options: FitOptions, spec: FitSpec) -> FitSpec:
    """Point a cached spec at the files of this run. The cache never decides where a command writes."""
    dataset = spec.dataset.model_copy(update=editable_files(run, options, bool(spec.window)))
    manifest = RunLayout(run).manifests() / spec.manifest.name
    return spec.model_copy(update={"run": run, "manifest": manifest, "dataset": dataset})


def _rebuild_state(run: Path, options: FitOptions, source: LabelSource) -> RunState:
    """Read the labels and videos again, and keep what the cached state says about the latest fit."""
    spec = make_spec(run, options, infer_dataset(run, options, source, as_labeled=True), source, cpu.cores())
    state = RunState.read(run)
    if state is None:
        return RunState(spec=spec)
    kept = {name: getattr(state.spec, name) for name in ("encoders", "rejected", "labels_digest")}
    return state.model_copy(update={"spec": spec.model_copy(update=kept)})


def open_run(folder: str | Path, source: LabelSource) -> FitSpec:
    """Describe the videos, labels and features of a run as of its latest ``fit``.

    If the run has been moved or its cache deleted, the labels are read again. No features are computed.

    Raises:
        UserError: If the folder is not a run, or if its labels are needed and cannot be read.
    """
    run = Path(absolute_path(folder))
    options = read_options(run)
    if options is None:
        raise UserError(f"{folder} is not an output folder of `fit`. Run `flowdistill fit VIDEOS -o {folder}` first.")
    state = RunState.read(run)
    cached = state and _inside(run, options, state.spec)
    if state and cached and state.spec.run == run and cached.video_list.is_file():
        return cached

    try:
        state = _rebuild_state(run, options, source)
    except UserError:
        # A run that was copied without its videos can still show its results.
        if not cached or not cached.video_list.is_file():
            raise
        return cached

    with suppress(UserError), locked(run):
        state.write()
    return state.spec


def current_dataset(spec: FitSpec, source: LabelSource) -> FitDataset:
    """Find the label files of a run again, since there may be new ones, or its options may have been edited.

    The window and the folds stay those of the latest fit.

    Raises:
        UserError: If the labels cannot be read although no video is missing.
    """
    options = parse_options(spec.run)
    dataset = spec.dataset.model_copy(update={"whereabouts": source.whereabouts(spec.run, options, as_labeled=True)})
    # Finding the files means reading them, which takes seconds in a large study.
    files = [as_path(file).as_posix() for file in dataset.label_files]
    is_read_alike = (dataset.columns, dataset.classes) == (options.columns, options.classes)
    if (
        files == [options.labels, *options.more_labels]
        and is_read_alike
        and all(file in dataset.label_roots and as_path(file).is_file() for file in dataset.more_labels)
        and all(as_path(folder).is_dir() for folder in dataset.videos)
        and options.videos in (None, dataset.videos[0])
    ):
        return dataset

    try:
        current = infer_dataset(spec.run, options, source, as_labeled=True)
    except UserError:
        # A run that was copied without its videos can still show its results, but not from the original's labels.
        own_files = [options.labels, *options.more_labels]
        own_files += map(path_resolver(spec.run), LastFit.read(spec.run).label_files)
        if are_videos_missing(spec.run) and not any(file not in own_files and as_path(file).exists() for file in files):
            return dataset
        raise
    if bool(current.window) != bool(dataset.window):
        raise UserError(
            f"The labels of {spec.run} now describe a different kind of video. Run `flowdistill fit` on it."
        )
    return current.model_copy(update={"window": dataset.window, "cross_validation": dataset.cross_validation})


def are_videos_missing(run: Path) -> bool:
    """Return whether any video of the last fit is no longer at its path."""
    resolve = path_resolver(run)
    return any(not as_path(resolve(path)).exists() for path in LastFit.read(run).files)


def inputs_version(run: Path, dataset: FitDataset) -> list[tuple[str, int, int]]:
    """List the path, size and modification time of the files that the results of a run depend on.

    These include the files that may have been added to a local folder of labels. The list is quick to compute.
    """
    layout = RunLayout(run)
    paths: list[str | Path | None] = [layout.config(), layout.state(), run / FUSION, dataset.sheet, dataset.regions]
    paths += dataset.label_files
    paths += map(path_resolver(run), LastFit.read(run).files) if dataset.window else []
    labels = as_path(parse_options(run).labels)
    if not is_remote(labels) and labels.is_dir():
        paths += [*label_files(labels), *labels.parent.glob("*.[ct]sv")]
        paths += FileIndex([str(labels)]).files() if dataset.window else []
    files = [Path(path) for path in paths if path and not is_remote(path) and Path(path).is_file()]
    return [(str(file), *file_identity(file)) for file in files]


def is_up_to_date(run: Path, source: LabelSource, dataset: FitDataset | None = None) -> bool:
    """Return whether a run's current model was trained on the current labels.

    Args:
        run: The absolute path of the run.
        source: Supplies the labels.
        dataset: The result of ``current_dataset``, if the caller has it.
    """
    state = RunState.read(run)
    if state is None or not (run / FUSION).is_file():
        return False
    dataset = dataset or current_dataset(state.spec, source)
    has_same_labels = state.spec.labels_digest == _labels_digest(dataset, source)
    return has_same_labels and state.model == file_digest(run / FUSION)


def unused_files(spec: FitSpec) -> list[Path]:
    """List the cached features that neither the latest fit nor the current model needs."""
    if not spec.encoders:
        raise UserError(f"Cannot determine which cached features {spec.run} needs. Run `flowdistill fit` on it first.")
    keys: set[str] = set()
    for encoder in (*spec.encoders.values(), *current_encoders(spec.run).values()):
        keys.update(FeatureRequest(footage=footage, encoder=encoder).key for footage in spec.footage.values())

    # The features of a recording span additional files, named KEY-0, KEY-1 and so on.
    stored = spec.layout.feature_store().glob("[0-9a-f][0-9a-f]/*")
    return sorted(path for path in stored if path.stem.partition("-")[0] not in keys)
