"""Configuration of fusions: a frozen pretrained backbone for appearance, plus a distilled student for motion."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import Field

from pipeline_lib.artifacts.layout import Layout, shard_names
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.config.base import Section, non_default
from pipeline_lib.config.experiments import Experiment
from pipeline_lib.config.merge import read_yaml
from pipeline_lib.utils.errors import UserError

if TYPE_CHECKING:
    from pipeline_lib.config.root import Config

NAME = "model"
"""Name of the fusion that ``flowdistill fit`` configures."""
HEADER = "# flowdistill fit "
"""How the config in its output folder begins. The rest of that line holds the command's arguments."""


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
        return path if "inputs" in read_metadata(path).get("config", ()) else None
    if (layout := run_layout(path)) is None:
        return None
    if not layout.fusion(NAME).is_file():
        raise UserError(f"{path} has no model yet. Run `flowdistill fit` again, which resumes.")
    return layout.fusion(NAME)


def embedding_parameters(backbone: str, window: float | None, center_crops: bool) -> dict[str, Any]:
    """Return the settings that determine frozen features, without those that are off."""
    parameters = {"backbone": backbone, "window": window, "center_crops": center_crops}
    return {name: value for name, value in parameters.items() if value}


class Fusion(Section):
    """A weighted sum of two branches' logits, with weights from out-of-fold predictions (docs/fit.md)."""

    backbone: str | None = None
    """A timm or transformers model on the Hugging Face Hub as ``OWNER/NAME[@REVISION]``, or a folder with its files.
    Logistic regression on its frozen features is the appearance branch. Null leaves that branch out."""
    frame_format: str | None = None
    """The frames that the backbone sees."""
    center_crops: bool = False
    """Show the backbone the central square of all frames but the first and the last, which stay whole. That is more
    accurate if the action is always near the center. False resizes every whole frame to a square."""
    student: str
    """The experiment that is the motion branch. Its dataset must set ``cross_validation``."""
    teacher: str
    """The flow experiment that the student learned from, for comparison."""
    baseline: str | None = None
    """An RGB experiment without a teacher, for comparison."""
    num_clips: int = Field(default=2, ge=1)
    """Clips per video that these three are averaged over."""
    zoom: float = Field(default=0.85, gt=0, le=1)
    """Every second clip shows only this central fraction of the height and width, nearer to the training crops."""
    class_weights: bool = True
    """Weight each class by the inverse of its number of videos, in the logistic regression and in the fusion."""

    @property
    def members(self) -> dict[str, str]:
        """The experiments by role."""
        roles = {"teacher": self.teacher, "baseline": self.baseline, "student": self.student}
        return {role: name for role, name in roles.items() if name is not None}

    def problems(self, config: "Config") -> Iterator[tuple[str, str]]:
        """Yield ``(key, reason)`` for each reference that does not fit."""
        if self.backbone is not None and self.frame_format not in config.frame_formats:
            yield "frame_format", f"the backbone needs one of {', '.join(config.frame_formats)}."
        student = config.experiments.get(self.student)
        for role, name in self.members.items():
            member = config.experiments.get(name)
            if not isinstance(member, Experiment) or member.objective.task != "classification":
                yield role, f"`{name}` is not an experiment that trains a classifier."
            elif isinstance(student, Experiment) and member.dataset != student.dataset:
                yield role, f"`{name}` is trained on another dataset than the student."
            elif len(member.seeds) > 1:
                yield role, f"a fusion takes one model per split, but `{name}` has several seeds."
            elif role == "student" and member.modality != "rgb":
                yield role, f"`{name}` must have `modality: rgb`."
            elif member.dataset in config.datasets and not config.datasets[member.dataset].cross_validation:
                yield role, f"set datasets.{member.dataset}.cross_validation, which gives the folds."


class FusionSpec(Section):
    """Spec of a fusion job. ``runs`` maps each role to its seed and splits."""

    name: str
    fusion: Fusion
    dataset: str
    num_shards: int
    num_folds: int
    runs: dict[str, tuple[int, list[int]]]
    frames: dict[str, tuple[str, str | None]]
    """Each role's frame format and, if it takes flow, its motion."""
    window: float | None = None
    """The dataset's ``window``, if it consists of recordings with events."""
    multi_label: bool = False
    device: str
    num_threads: int

    @property
    def final_split(self) -> int:
        """The split that trains on all labeled videos except the test set."""
        return self.num_folds + 2

    @property
    def identity(self) -> dict[str, Any]:
        """The settings that determine the result."""
        return non_default(self, {"device", "num_threads"})

    def embedding_shards(self, layout: Layout) -> list[Path]:
        """List the tables of frozen features; none without a backbone."""
        names = shard_names(self.num_shards) if self.fusion.backbone is not None else []
        return [layout.embeddings(self.dataset, str(self.fusion.frame_format), self.name, name) for name in names]

    def evaluated_splits(self, subsets: Mapping[str, Mapping[str, object]]) -> list[int]:
        """Return the splits that are reported: the test set's, else the given validation set's, else the folds.

        Args:
            subsets: The subsets of each ``subset_N`` column, from the manifest's summary.
        """
        folds = list(range(1, self.num_folds + 1))
        held_out = [
            split for split in (self.final_split, self.num_folds + 1) if "validation" in subsets[f"subset_{split}"]
        ]
        evaluated = held_out[:1] or folds
        needed = {
            "teacher": folds + evaluated,
            # Thresholds come from the folds.
            "baseline": folds * self.multi_label + evaluated,
            "student": [*folds, *evaluated, self.final_split],
        }
        for role, (_, trained) in self.runs.items():
            if missing := sorted(set(needed[role]) - set(trained)):
                raise UserError(
                    f"experiments.{self.fusion.members[role]}.splits: with the subsets that {self.dataset} has now, "
                    f"the fusion also needs {missing}. Add them, or let `flowdistill fit --force` rewrite the config."
                )
        return evaluated
