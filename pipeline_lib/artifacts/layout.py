"""Locate the artifacts of the built-in stages. A job stops if it finds other inputs here than its rule declares."""

from dataclasses import dataclass
from pathlib import Path

EXCLUDE_FROM_FINGERPRINT = True

Number = int | str
"""A split or a seed. It is text if it comes from a path or is a Snakemake wildcard."""

# Names of files that a stage writes into the folder that it is given.
WEIGHTS = "weights.safetensors"
TRAINING_LOG = "metrics.jsonl"
SPECIFICATION = "specification.json"
SCORES = "scores.h5"
METRICS = "metrics.json"
RETRIEVAL = "retrieval.json"
PREDICTIONS = "predictions.csv"
FEATURES = "features.parquet"
SUMMARY = "summary.json"
MANIFEST = "manifest.parquet"
TENSORBOARD = "tensorboard"
SHARD_LISTS = "shards"
SPLIT = "split.json"
KEYFRAMES = "keyframes.parquet"
BOXES = "boxes.parquet"
SYNTHETIC = "synthetic.json"

COMPANIONS = {
    WEIGHTS: (TRAINING_LOG, SPECIFICATION, TENSORBOARD),
    SCORES: (METRICS, PREDICTIONS),
}
"""The files that are written with an artifact, and belong to the same version."""


def provenance_beside(path: Path) -> Path:
    """Return the file that holds the provenance of an artifact that does not embed it, such as a CSV file or a plot."""
    return path.with_name(f"{path.name}.provenance.json")


def shard_names(num_shards: int) -> list[str]:
    """Return the names of a dataset's shards in order (``000``, ``001``, …)."""
    width = max(3, len(str(num_shards - 1)))
    return [f"{index:0{width}d}" for index in range(num_shards)]


# The folders of the output root that hold artifacts, and how many parts an artifact's path has below each.
_DEPTHS = {
    "media": {2, 3},
    "downloads": {2},
    "manifests": {2, 3},
    "frames": {3},
    "motion": {4},
    "proposals": {4},
    "imported": {1, 2, 3},
    "experiments": {3},
    "trials": {3},
    "evaluations": {4},
    "timings": {1},
    "report": {1},
}
TOP_FOLDERS = tuple(_DEPTHS)
SHARD_FOLDERS = ("frames", "motion", "proposals")

# Where a job writes several files, this one stores the provenance. It is at the minimum depth for its top folder.
_PROVENANCE_FILES = {
    "media": SYNTHETIC,
    "manifests": SUMMARY,
    "experiments": WEIGHTS,
    "trials": WEIGHTS,
    "evaluations": SCORES,
}

# These files are in the same folders, but store their own provenance.
_RECORDED = {RETRIEVAL, FEATURES}


@dataclass(frozen=True)
class Layout:
    """Paths of the artifacts below one output root (see docs/architecture.md).

    ``dataset``, ``frame_format``, ``motion``, ``proposals``, ``experiment`` and ``protocol`` are names in
    the configuration. ``shard`` is one of ``shard_names``, and ``split`` counts from 1.

    The methods also accept Snakemake wildcards, as in ``layout.frames("{dataset}", …)``.
    """

    root: Path

    @classmethod
    def above(cls, path: Path) -> "Layout | None":
        """Return the layout of the output root that contains ``path``, or None if there is none."""
        parts = path.absolute().parts
        candidates = [
            position
            for position in range(1, len(parts) - 1)
            if parts[position] in _DEPTHS and len(parts) - position - 1 in _DEPTHS[parts[position]]
        ]
        if not candidates:
            return None
        # The innermost folder, unless a dataset or an experiment has the name of a folder of the root.
        innermost = candidates[-1]
        return cls(Path(*parts[: innermost - 1 if innermost - 1 in candidates else innermost]))

    @staticmethod
    def owns(key: str) -> bool:
        """Return whether a provenance key is a path below the output root rather than an external file."""
        return "/" in key and key.partition("/")[0] in _DEPTHS

    def provenance_file(self, path: Path) -> Path | None:
        """Return the artifact that stores the provenance of ``path``; None if it has its own, or none."""
        folder, *parts = (self.key(path) or "").split("/")
        if folder not in _PROVENANCE_FILES or path.name in _RECORDED or provenance_beside(path).is_file():
            return None
        name = _PROVENANCE_FILES[folder]
        num_subfolders = min(_DEPTHS[folder]) - 1
        if parts[num_subfolders:] in ([], [name]):
            return None
        return self.root.joinpath(folder, *parts[:num_subfolders], name)

    def key(self, path: Path) -> str | None:
        """Return the path relative to the root, as provenance stores it; None if it is outside the root."""
        try:
            return path.absolute().relative_to(self.root.absolute()).as_posix()
        except ValueError:
            return None

    def presets(self) -> Path:
        """Return the file with the preset that ``preset: auto`` has chosen for each target ``distill_NAME``."""
        return self.root / "presets.json"

    def protocols(self) -> Path:
        """Return the file with the main evaluation protocol of each experiment, which inference follows."""
        return self.root / "protocols.json"

    def speeds(self) -> Path:
        """Return the file with the rates that ``flowdistill doctor`` has measured."""
        return self.root / "speeds.json"

    def media_folder(self, dataset: str) -> Path:
        """Return the folder of a synthetic dataset: videos, ``train.csv`` and ``validation.csv``."""
        return self.root / "media" / dataset

    def media_list(self, dataset: str, subset: str) -> Path:
        """Return the CSV file that lists one subset of a synthetic dataset."""
        return self.media_folder(dataset) / f"{subset}.csv"

    def synthetic(self, dataset: str) -> Path:
        """Return the file with a synthetic dataset's provenance and file digests."""
        return self.media_folder(dataset) / SYNTHETIC

    def token(self, artifact: str, name: str) -> Path:
        """Return a file in the ledger's folder for an artifact, which is given by its path below the root."""
        return self.root / ".jobs" / artifact / name

    def job_status(self, artifact: str) -> Path:
        """Return the file in which the latest job of an artifact reports its progress and its outcome."""
        return self.token(artifact, "status.json")

    def debug_script(self, artifact: str) -> Path:
        """Return the script that repeats the latest job of an artifact in a terminal."""
        return self.token(artifact, "debug.sh")

    def contains(self, path: Path) -> bool:
        """Return whether a path is inside the root after following all links."""
        return path.resolve().is_relative_to(self.root.resolve())

    def active_invocations(self) -> Path:
        """Return the folder in which each invocation records the artifacts that it is using."""
        return self.root / ".jobs" / ".runs"

    def snapshots(self) -> Path:
        """Return the folder with the frozen code and configuration of each invocation."""
        return self.root / ".jobs" / ".snapshots"

    def download_summary(self, download: str) -> Path:
        """Return the file with a download's counts and failures."""
        return self.root / "downloads" / download / SUMMARY

    def manifest_folder(self, dataset: str) -> Path:
        """Return the folder with ``manifest.parquet``, ``summary.json`` and ``shards/``."""
        return self.root / "manifests" / dataset

    def manifest(self, dataset: str) -> Path:
        """Return the path of the manifest, a table with one row per listed video."""
        return self.manifest_folder(dataset) / MANIFEST

    def keyframes(self, dataset: str) -> Path:
        """Return the path of a detection dataset's keyframe table."""
        return self.manifest_folder(dataset) / KEYFRAMES

    def boxes(self, dataset: str) -> Path:
        """Return the path of a detection dataset's ground-truth boxes."""
        return self.manifest_folder(dataset) / BOXES

    def summary(self, dataset: str) -> Path:
        """Return the file with the manifest's counts, classes and digest."""
        return self.manifest_folder(dataset) / SUMMARY

    def shard_list(self, dataset: str, shard: str) -> Path:
        """Return the JSON file that lists the accepted videos of one shard."""
        return self.manifest_folder(dataset) / SHARD_LISTS / f"{shard}.json"

    def frames(self, dataset: str, frame_format: str, shard: str) -> Path:
        """Return the path of a shard of JPEG frames."""
        return self.root / "frames" / dataset / frame_format / f"{shard}.h5"

    def motion(self, dataset: str, frame_format: str, motion: str, shard: str) -> Path:
        """Return the path of a motion shard (flow, flow edges, …)."""
        return self.root / "motion" / dataset / frame_format / motion / f"{shard}.h5"

    def proposals(self, dataset: str, frame_format: str, proposals: str, shard: str) -> Path:
        """Return the path of the person proposals for a shard's keyframes."""
        return self.root / "proposals" / dataset / frame_format / proposals / f"{shard}.parquet"

    def strength(self, dataset: str, frame_format: str, motion: str, shard: str) -> Path:
        """Return the path of the per-frame motion strength table of a motion shard."""
        return self.motion(dataset, frame_format, motion, shard).with_suffix(".strength.parquet")

    def imported(self, name: str) -> Path:
        """Return the path of weights imported from a pretrained checkpoint."""
        return self.root / "imported" / f"{name}.safetensors"

    def public_checkpoints(self) -> Path:
        """Return the folder of downloaded checkpoints in their original formats."""
        return self.root / "imported" / "downloads"

    def kept_checkpoints(self) -> Path:
        """Return the folder with the links that keep the checkpoints which the configuration names."""
        return self.root / "imported" / "checkpoints"

    def preview(self, experiment: str, split: Number, seed: Number, name: str) -> Path:
        """Return the folder for evaluating other weights of a replicate than its final ones. No rule reads it."""
        return self.root / "previews" / experiment / f"{split}-{seed}" / name

    def export(self, experiment: str, split: Number, seed: Number) -> Path:
        """Return the folder of an exported model."""
        return self.root / "exports" / experiment / f"{split}-{seed}"

    def experiment(self, experiment: str, split: Number, seed: Number) -> Path:
        """Return the folder of one replicate."""
        return self.root / "experiments" / experiment / f"{split}-{seed}"

    def trial(self, experiment: str, split: Number, seed: Number) -> Path:
        """Return the folder of a one-off training with command-line overrides. No rule reads it."""
        return self.root / "trials" / experiment / f"{split}-{seed}"

    def weights(self, experiment: str, split: Number, seed: Number) -> Path:
        """Return the path of a replicate's final weights."""
        return self.experiment(experiment, split, seed) / WEIGHTS

    def training_log(self, experiment: str, split: Number, seed: Number) -> Path:
        """Return the path of a replicate's training log (JSON Lines)."""
        return self.experiment(experiment, split, seed) / TRAINING_LOG

    def start(self, source: str) -> Path:
        """Return the weights for an ``init_from`` value: ``{experiment}/{split}-{seed}`` or ``imported/NAME``."""
        folder, _, name = source.partition("/")
        return self.imported(name) if folder == "imported" else self.root / "experiments" / source / WEIGHTS

    def trained(self) -> list[str]:
        """List the replicates that have final weights, as sorted ``{experiment}/{split}-{seed}`` strings."""
        folder = self.root / "experiments"
        return sorted(path.parent.relative_to(folder).as_posix() for path in folder.glob(f"*/*/{WEIGHTS}"))

    def evaluated(self, experiment: str, split: Number, seed: Number) -> list[Path]:
        """List a replicate's existing metrics files across all protocols, sorted."""
        return sorted(self.evaluation(experiment, split, seed, "x").parent.glob(f"*/{METRICS}"))

    def evaluation(self, experiment: str, split: Number, seed: Number, protocol: str) -> Path:
        """Return the folder with one evaluation's ``scores.h5`` and ``metrics.json``."""
        return self.root / "evaluations" / experiment / f"{split}-{seed}" / protocol

    def scores(self, experiment: str, split: Number, seed: Number, protocol: str) -> Path:
        """Return the path of an evaluation's per-clip predictions."""
        return self.evaluation(experiment, split, seed, protocol) / SCORES

    def metrics(self, experiment: str, split: Number, seed: Number, protocol: str) -> Path:
        """Return the path of an evaluation's metrics."""
        return self.evaluation(experiment, split, seed, protocol) / METRICS

    def retrieval(self, experiment: str, split: Number, seed: Number, protocol: str) -> Path:
        """Return the path of a replicate's nearest-neighbor retrieval metrics."""
        return self.evaluation(experiment, split, seed, protocol) / RETRIEVAL

    def features(self, experiment: str, split: Number, seed: Number, protocol: str) -> Path:
        """Return the path of a replicate's pooled per-video features."""
        return self.evaluation(experiment, split, seed, protocol) / FEATURES

    def timings(self, target: str) -> Path:
        """Return the file with the measured inference time of a target's networks."""
        return self.root / "timings" / f"{target}.json"

    def report(self, name: str) -> Path:
        """Return the path of a target's self-contained HTML report."""
        return self.root / "report" / f"{name}.html"

    def log(self, *parts: str) -> Path:
        """Return a job's log file."""
        return self.root / "logs" / Path(*parts[:-1]) / f"{parts[-1]}.log"
