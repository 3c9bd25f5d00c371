"""Configuration of fusions: linear heads on frozen motion and appearance features, which ``flowdistill fit`` runs."""

from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.layout import FUSION, Layout, shard_names
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.config.base import Section, non_default
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.merge import read_yaml
from pipeline_lib.utils.caches import PACKAGE
from pipeline_lib.utils.errors import UserError

NAME = "model"
"""Name of the fusion that ``flowdistill fit`` configures."""
HEADER = "# flowdistill fit "
"""How the config in its output folder begins."""
MOTION_WEIGHTS = PACKAGE / "models" / "motion_encoder.safetensors"
"""The shipped motion encoder and its codebooks. The metadata holds the training's spec and provenance."""
BUILTIN_ENCODERS = {
    "activity": "pipeline_lib.encoders.activity:ActivityEncoder",
    "appearance": "pipeline_lib.encoders.appearance:AppearanceEncoder",
    "motion": "pipeline_lib.encoders.motion:MotionEncoder",
}
"""The class of each encoder. They are imported by name, because planning must not import torch."""


def run_layout(run: Path) -> Layout | None:
    """Return the layout of the results in an output folder of ``flowdistill fit``; None for any other path."""
    config = run / "config.yaml"
    if not config.is_file() or not config.read_bytes().startswith(HEADER.encode()):
        return None
    return Layout(run / read_yaml(config).get("output", "output"))


def annotation_files(run: Path) -> list[Path]:
    """List the label files that an output folder of ``flowdistill fit`` is configured with; none for any other path."""
    datasets = read_yaml(run / "config.yaml").get("datasets", {}) if run_layout(run) else {}
    return [run / path for dataset in datasets.values() for path in dataset.get("annotations", {}).values()]


def run_plugins(run: Path) -> list[str]:
    """List the plug-ins that an output folder of ``flowdistill fit`` is configured with; none for any other path.

    Files that have moved are left out, so that the user can name them.
    """
    sources = read_yaml(run / "config.yaml").get("plugins", []) if run_layout(run) else []
    modules = [source for source in sources if not source.endswith(".py")]
    files = [run / source for source in sources if source.endswith(".py")]
    return modules + [str(file) for file in files if file.is_file()]


def find_model(path: Path) -> Path | None:
    """Return the weights of the fused model that ``path`` is, or is the output folder of; None for any other path."""
    if path.suffix == ".safetensors" and path.is_file():
        return path if read_metadata(path).get("provenance", {}).get("stage") == "fuse" else None
    if run_layout(path) is None:
        return None
    if not (path / FUSION).is_file():
        raise UserError(f"{path} has no model yet. Run `flowdistill fit {path}`, which resumes.")
    return path / FUSION


class Fusion(Section):
    """A weighted sum of linear heads on frozen features, chosen and evaluated by cross-validation (docs/fit.md)."""

    dataset: str
    """The videos. The dataset must set ``cross_validation``."""
    frame_format: str
    """What they are decoded to. Only their features are stored."""
    backbone: str | None = None
    """A timm or transformers model on the Hugging Face Hub as ``OWNER/NAME[@REVISION]``, or a folder with its files.
    It gives the appearance features. Null uses motion alone."""
    encoders: list[str] = []
    """Encoders from plug-ins (docs/plugins.md), which are used in addition to the built-in ones."""
    int8: bool = True
    """Run the backbone's linear layers in int8 on the CPU. False uses half precision on a GPU, else float32."""
    class_weights: bool = True
    """Weight each class by the inverse of its number of samples, in the heads and in the fusion."""

    def encoder_names(self, window: float | None) -> list[str]:
        """List all encoders for a dataset with this ``window``, which is None for clips."""
        names = ["motion", *self.encoders]
        if window:
            names.append("activity")
        if self.backbone:
            names.append("appearance")
        return sorted(set(names))


class EncoderOptions(Section):
    """The settings of a run that its encoders are built with."""

    backbone: str | None = None
    int8: bool = True
    window: float | None = None
    """Seconds per window of a recording. None for clips."""


class HeadOptions(Section):
    """How ``fit`` uses one output of a :class:`flowdistill.FrozenEncoder`. Each gets a ridge regression."""

    standardize: bool = True
    """Give each dimension the same variance. That suits the features of a network, but not Fisher vectors."""
    random_features: bool = False
    """Approximate an RBF kernel by random Fourier features. That suits a few hand-crafted measurements."""
    logistic: bool = False
    """Also fit a softmax regression, if the samples are a few thousand clips or less, with one label each."""
    familiarity: bool = False
    """Flag videos whose features are far from those of all training videos as unfamiliar."""
    auxiliary: bool = False
    """In recordings, drop the encoder if the others find events as well without it. That suits indirect evidence."""


class FeatureSpec(Section):
    """One output of an encoder on one of its views."""

    encoder: str
    view: str
    output: str
    head: HeadOptions = HeadOptions()

    @property
    def name(self) -> str:
        """The key of its arrays, such as ``motion_zoom.mirrored``."""
        return f"{self.view}.{self.output}"


class EncoderRecord(Section):
    """The encoder that computed some features."""

    identity: dict[str, Any]
    code: str
    """The digest of the code that computed them."""
    key: str
    """The digest of its identity, its code and the decoding. Stored features are named after it and their video."""


class FusionSpec(Section):
    """Spec of a fusion job."""

    name: str
    fusion: Fusion
    num_shards: int
    num_folds: int
    window: float | None = None
    """The dataset's ``window``, if it consists of recordings with events."""
    num_threads: int

    @property
    def folds(self) -> list[int]:
        """The splits that each hold out one fold of the training videos."""
        return list(range(1, self.num_folds + 1))

    @property
    def validation_split(self) -> int:
        """The split that holds out the validation videos that the user gave."""
        return self.num_folds + 1

    @property
    def final_split(self) -> int:
        """The split that trains on all labeled videos except the test set, which it holds out."""
        return self.num_folds + 2

    @property
    def identity(self) -> dict[str, Any]:
        """The settings that determine the result."""
        return non_default(self, {"num_threads"})

    def embedding_shards(self, layout: Layout) -> list[Path]:
        """List the outputs of the jobs that compute the frozen features."""
        fusion = self.fusion
        names = shard_names(self.num_shards)
        return [layout.embeddings(fusion.dataset, fusion.frame_format, self.name, name) for name in names]


class FusedConfig(Section):
    """The architecture and preprocessing of a fused model, as its weights file stores them under ``config``."""

    classes: tuple[str, ...]
    frame_format: FrameFormat
    encoders: dict[str, EncoderRecord]
    features: tuple[FeatureSpec, ...]
    """The features that have a head. Those that did not help are absent."""
    familiarity: tuple[FeatureSpec, ...] = ()
    """The features that are compared with those of the training videos."""
    backbone: str | None = None
    """Null if no appearance features are used."""
    int8: bool = True
    window: float = 1.0
    """The median duration of the training clips in seconds, which is the window of a timeline or stream."""
    fps: float = 25.0
    """Their median frame rate, after resampling."""
    point_classes: tuple[str, ...] = ()
    """The classes whose events have no duration."""
    aspect_ratios: tuple[float, ...] = ()
    """The distinct ratios of width to height among the training videos or regions."""
    finds_events: bool = False
    """Whether it was trained on recordings with events. It then scores windows of ``window`` seconds."""
    thresholds: tuple[float, ...] | None = None
    """The probability from which each class is present. None if classes exclude each other."""

    @property
    def multi_label(self) -> bool:
        """Whether each class has its own sigmoid."""
        return self.thresholds is not None

    @property
    def views(self) -> tuple[str, ...]:
        """The names of the model's inputs."""
        return tuple(dict.fromkeys(feature.view for feature in self.features))

    @property
    def encoder_options(self) -> EncoderOptions:
        """The settings that the encoders were built with."""
        return EncoderOptions(backbone=self.backbone, int8=self.int8, window=self.window if self.finds_events else None)
