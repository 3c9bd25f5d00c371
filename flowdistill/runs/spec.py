"""Define the records that ``flowdistill fit`` passes between its steps, and the configuration of a fitted model."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, ClassVar

from flowdistill.runs.layout import FUSION, VIDEO_LIST, RunLayout, is_run
from flowdistill.runs.trust import check_links
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.config.base import Section
from pipeline_lib.config.data import DatasetConfig, FrameFormat
from pipeline_lib.config.model_options import DEFAULT_BACKBONE
from pipeline_lib.utils.caches import PACKAGE
from pipeline_lib.utils.errors import UserError

MOTION_WEIGHTS = PACKAGE / "models" / "motion_encoder.safetensors"
"""The shipped motion encoder and its codebooks. The metadata holds the training's spec and provenance."""
BACKBONE_ALIASES = {
    "none": None,
    "vjepa2": "facebook/vjepa2-vitl-fpc16-256-ssv2@4aa02df83918538fc21cfaf576382fa20e489a80",
    "xclip": DEFAULT_BACKBONE,
}


def run_layout(run: Path) -> RunLayout | None:
    """Open an output folder of ``flowdistill fit``, and return its layout. Return None if ``run`` is any other path.

    Every command opens a run through this function, which makes sure that no link can redirect a write.

    Raises:
        UserError: If the run contains a link that the user has not approved.
    """
    if not is_run(run):
        return None
    check_links(run)
    return RunLayout(run.absolute())


def find_model(path: Path) -> Path | None:
    """Return the weights of a model from ``fit``, given its file, run or export. Return None for other paths."""
    if path.suffix == ".safetensors" and path.is_file():
        return path if read_metadata(path).get("provenance", {}).get("stage") == "fuse" else None
    if run_layout(path) is None:
        return find_model(path / FUSION) if (path / FUSION).is_file() else None
    if not (path / FUSION).is_file():
        raise UserError(f"{path} has no model yet. Run `flowdistill fit {path}`, which resumes.")
    return path / FUSION


class EncoderOptions(Section):
    """The settings of a run that its encoders are built with.

    The class variables describe the encoders of clips. A subclass replaces them for another kind of sample.
    """

    builtin: ClassVar[Mapping[str, str]] = {
        "appearance": "flowdistill.encoders.appearance:AppearanceEncoder",
        "motion": "flowdistill.encoders.motion:MotionEncoder",
    }
    """The class of each built-in encoder. They are imported by name, because planning must not import torch."""
    view_kinds: ClassVar[tuple[str, ...]] = ("frames", "pairs")
    """The kinds of ``View`` that can be computed from a sample."""
    embed_module: ClassVar[str] = "flowdistill.fitting.features.embed"
    """The module that decodes the videos and runs the encoders. Its code is part of the cache key."""

    backbone: str | None = None
    int8: bool = True
    window: float | None = None
    """Seconds per window of a recording. None for clips."""

    def encoder_names(self, plugin_encoders: Iterable[str]) -> list[str]:
        """List the built-in and the plug-in encoders of a run."""
        names = {*self.builtin, *plugin_encoders}
        if not self.backbone:
            names.remove("appearance")
        return sorted(names)


class HeadOptions(Section):
    """How ``fit`` uses one output of a :class:`flowdistill.FrozenEncoder`."""

    ridge: bool = True
    """Train a ridge regression on this output. Turn it off for an output that only flags unfamiliar video."""
    standardize: bool = True
    """Scale each dimension to the same variance. This works well for network features, but not for Fisher vectors."""
    random_features: bool = False
    """Approximate an RBF kernel with random Fourier features. Use this for low-dimensional, hand-crafted features."""
    logistic: bool = False
    """Also fit a multinomial logistic regression. This applies only to single-label data of up to 4,000 clips."""
    familiarity: bool = False
    """Flag a video as unfamiliar if its cosine similarity to all training videos is low. This suits embeddings, and
    applies only if the model uses the encoder to classify."""
    tolerance: float | None = None
    """Flag a video as unfamiliar if its Euclidean distance from all training videos exceeds this value, or up to twice
    this value if the training videos are diverse. This suits cheap measurements, since the encoder then always runs."""
    auxiliary: bool = False
    """For recordings, drop the encoder unless it improves event detection. Use this for indirect cues like context."""


class FeatureSpec(Section):
    """One output of an encoder on one of its views."""

    encoder: str
    view: str
    output: str
    head: HeadOptions = HeadOptions()

    @property
    def name(self) -> str:
        """The name under which the feature is stored, such as ``motion_zoom.mirrored``."""
        return f"{self.view}.{self.output}"


class EncoderRecord(Section):
    """Everything besides the video that an encoder's features depend on."""

    name: str = ""
    identity: dict[str, Any]
    """The result of ``FrozenEncoder.identity`` and, for a plug-in, the hashes of its files."""
    code: str
    """The digest of the library code that decodes the video and runs the encoder."""
    frame_format: FrameFormat = FrameFormat()
    on_decode_error: str = "reject"
    window: float | None = None

    @property
    def key(self) -> str:
        """The digest of all fields."""
        return digest(self.model_dump(mode="json"))


class Footage(Section):
    """The pixels of one clip or recording, identified by content instead of by path."""

    content: str
    """The SHA-256 of the file."""
    start: float = 0.0
    end: float | None = None

    file: str
    """Where the file is now. It is checked against ``content`` when it is decoded."""
    seconds: float = 0.0
    """The duration of a recording, for the progress bar."""
    probe: dict[str, Any] = {}
    """The properties of a clip's file that the decoder needs, such as its frame rate."""

    @property
    def key(self) -> str:
        """The digest of all fields, except for the location and the values that follow from the content."""
        return digest(self.model_dump(mode="json", exclude={"file", "seconds", "probe"}))


class FeatureRequest(Section):
    """The features of one video from one encoder.

    This record is both the input of the computation and its cache key, so no input can be missing from the key.
    """

    footage: Footage
    encoder: EncoderRecord

    @property
    def key(self) -> str:
        """The name of the features in the store. It is shortened because Windows limits the length of paths."""
        return digest([self.footage.key, self.encoder.key])[:32]


class FitSpec(Section):
    """Everything that one fit trains on. Each call of ``fit`` derives it from the options and the labels."""

    run: Path
    """The absolute path of the run."""
    name: str = "RUN"
    """The path of the run as the user gave it, for the commands that the report suggests."""
    dataset: DatasetConfig
    """Where the labels and videos are, and how they are read."""
    num_folds: int
    """The number K of cross-validation folds. The manifest has K + 2 splits: the ``folds``, the ``validation_split``
    and the ``final_split``."""
    manifest: Path
    """The folder of the manifest, which holds the labels, groups and folds."""
    footage: dict[str, Footage] = {}
    """The videos that passed the data checks, by their id in the manifest."""
    rejected: dict[str, str] = {}
    """The decoding error of each video in ``footage`` that could not be decoded."""
    encoders: dict[str, EncoderRecord] = {}
    frame_format: FrameFormat = FrameFormat()
    encoder_options: EncoderOptions = EncoderOptions()
    class_weights: bool = True

    @property
    def backbone(self) -> str | None:
        """The backbone of the ``appearance`` encoder, if there is one."""
        return self.encoder_options.backbone

    @property
    def layout(self) -> RunLayout:
        """The paths inside the run."""
        return RunLayout(self.run)

    @property
    def video_list(self) -> Path:
        """The list of the usable videos, in the format of a shard list."""
        return self.manifest / VIDEO_LIST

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


class FusedConfig(Section):
    """The architecture and preprocessing of a fused model, as its weights file stores them under ``config``."""

    classes: tuple[str, ...]
    frame_format: FrameFormat
    encoders: dict[str, EncoderRecord]
    features: tuple[FeatureSpec, ...]
    """The features that the model classifies with. Features that did not help are left out."""
    familiarity: tuple[FeatureSpec, ...] = ()
    """The features that are used for out-of-distribution detection."""
    backbone: str | None = None
    """Null if no appearance features are used."""
    int8: bool = True
    window: float = 1.0
    """The seconds of video that the model saw at once in training, which is the median duration of the clips."""
    fps: float = 25.0
    """The median frame rate of the training videos, after resampling."""
    training_clips: dict[str, tuple[float, float, float]] = {}
    """The result of ``pipeline_lib.loading.training_clips.summarize_clips``."""
    thresholds: tuple[float, ...] | None = None
    """The decision threshold of each class. None if the classes are mutually exclusive."""

    @property
    def multi_label(self) -> bool:
        """Whether each class has its own sigmoid."""
        return self.thresholds is not None

    @property
    def views(self) -> tuple[str, ...]:
        """The names of the model's inputs."""
        return tuple(dict.fromkeys(feature.view for feature in (*self.features, *self.familiarity)))

    @property
    def encoder_options(self) -> EncoderOptions:
        """The settings that the encoders were built with."""
        return EncoderOptions(backbone=self.backbone, int8=self.int8)
