"""What every objective's settings have: a further network by name, and what an objective needs from the pipeline.

No other code asks for an objective's name: it reads the properties that are declared here.
"""

from collections.abc import Iterator
from typing import Any, ClassVar

from pydantic import SerializerFunctionWrapHandler, model_serializer

from pipeline_lib.configuration.base import Section
from pipeline_lib.configuration.proposals import TrainingBoxes
from pipeline_lib.configuration.training import Recipe


class Model(Section):
    """A network by name, with the options of its family."""

    name: str
    options: dict[str, Any] = {}
    """Keyword arguments of the family's builder (``depth_multiplier``, ``gates`` …), checked by it."""


class ObjectiveSettings(Section):
    """What an objective needs and gives; a new one overrides what differs.

    A setting or property ``endpoint`` is looked up in the trained network before anything runs, and ``taught_endpoint``
    in the teacher. An endpoint by another name is first missed by the training.
    """

    name: str
    module: ClassVar[str]
    """The implementation, with ``build(specification) -> TrainingObjective``; only the trainer imports it."""
    has_classifier: ClassVar[bool] = True
    """Whether the network ends in a classifier; otherwise it ends in pooled features."""
    needs_teacher: ClassVar[bool] = False
    """Whether a frozen network of another experiment teaches."""
    needs_flow: ClassVar[bool] = False
    """Whether the motion that its loss reads must be a displacement."""
    modalities: ClassVar[tuple[str, ...]] = ("rgb", "flow")
    """What the trained network may see."""
    unsuited: ClassVar[dict[str, str]] = {}
    """Augmentations that its loss cannot learn under (``rand_augment``, ``erasing``, ``mixing``), and why."""

    @property
    def task(self) -> str | None:
        """The task by which its networks are judged; None: they are judged only after fine-tuning."""
        return "classification"

    @property
    def ending(self) -> str | None:
        """The module whose ``complete`` gives a network what its training adds and keeps; None: nothing is added.

        ``complete(network, config)`` sets ``network.ending``. The task's module imports it too: only so an edit
        to it judges the networks again.
        """
        return None

    @model_serializer(mode="wrap")
    def _always_with_its_name(self, written: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """The name tells a reader which objective it is, also where defaults are left out."""
        rest: dict[str, Any] = written(self)
        return {"name": self.name} | rest

    @property
    def reads_motion(self) -> bool:
        """Whether its loss needs motion, apart from what network and teacher see."""
        return False

    @property
    def learns_logits(self) -> bool:
        """Whether it learns the teacher's logits, so that both networks must know the same classes."""
        return False

    @property
    def needs_strength(self) -> bool:
        """Whether it reads the tables with the strength of each frame's motion."""
        return False

    @property
    def needs_keyframes(self) -> bool:
        """Whether its samples are keyframes with boxes and not videos."""
        return False

    @property
    def learned_boxes(self) -> TrainingBoxes:
        """Which boxes at its keyframes it learns."""
        return TrainingBoxes()

    @property
    def finds_boxes(self) -> bool:
        """Whether its networks find the boxes that they judge, and are given none."""
        return False

    @property
    def sees_whole_frames(self) -> bool:
        """Whether its clips are whole frames, not square crops of them."""
        return False

    @property
    def is_frozen(self) -> bool:
        """Whether only the classifier or decoder is trained."""
        return False

    @property
    def networks(self) -> dict[str, Model]:
        """Further networks that are trained too, by the key that names them."""
        return {}

    @property
    def frame_network(self) -> Model | None:
        """A further network that sees a single frame of each clip."""
        return None

    @property
    def clip_lengths(self) -> dict[str, int]:
        """Frames of the clips that each of these sees."""
        return {}

    @property
    def first_weights(self) -> dict[str, str]:
        """Imported weights (``imported/NAME``) that networks in its ending start from, by their attribute there."""
        return {}

    @property
    def random_start(self) -> dict[str, str]:
        """The settings with which these networks start from random weights, as ``start: random`` asks for."""
        return {}

    @property
    def passes(self) -> int:
        """Cost of a training step in forward passes of the network; a backward pass counts as two."""
        return 1 if self.is_frozen else 3

    def recipe_problems(self, recipe: Recipe) -> Iterator[tuple[str, str]]:
        """Keys of a recipe with which this objective cannot work, and why."""
        if recipe.validation_steps and self.task is None:
            yield (
                "validation_steps",
                f"the objective `{self.name}` has no classifier to judge on the validation list; set 0",
            )
        if recipe.reestimate_batch_norm and self.is_frozen:
            yield "reestimate_batch_norm", "a frozen network keeps its batch-norm statistics; set 0"
        for name, why in self.unsuited.items():
            if name == "mixing" and recipe.mixing is not None:
                yield "mixing", f"the objective `{self.name}` {why}; leave it out"
            elif getattr(recipe.sampling, name, None) is not None:
                yield "sampling", f"{name}: the objective `{self.name}` {why}; leave it out"
