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
    int8: bool = True
    """Run the backbone's linear layers in int8 on the CPU. False uses half precision on a GPU, else float32."""
    class_weights: bool = True
    """Weight each class by the inverse of its number of samples, in the heads and in the fusion."""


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
    views: tuple[str, ...]
    """The model's inputs, as ``sample_views`` names them. Views that did not help are absent."""
    familiarity: str = ""
    """The features that tell unfamiliar windows of a recording, as ``VIEW.KIND``."""
    backbone: str | None = None
    """Null if no appearance view is used."""
    backbone_digest: str | None = None
    int8: bool = True
    num_frames: int = 4
    """Frames in an appearance view."""
    side: int = 224
    """Their height and width in pixels."""
    window: float = 1.0
    """The median duration of the training clips in seconds, which is the window of a timeline or stream."""
    fps: float = 25.0
    """Their median frame rate, after resampling."""
    finds_events: bool = False
    """Whether it was trained on recordings with events. It then scores windows of ``window`` seconds."""
    thresholds: tuple[float, ...] | None = None
    """The probability from which each class is present. None if classes exclude each other."""

    @property
    def multi_label(self) -> bool:
        """Whether each class has its own sigmoid."""
        return self.thresholds is not None
