"""Check that a model with a fixed input size gets clips of that size.

The configuration checks take the size from a model's options. The size of a Hub model is known only once it has been
built, so ``model_dry_run`` applies the same checks to it later.
"""

from typing import Any, NamedTuple

from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.training import SamplingConfig


class InputSize(NamedTuple):
    """The clips that a model accepts. Each ``…_problem`` method returns an error message, or None if they fit.

    Attributes:
        name: What to call the model in a message.
        num_frames: The required number of frames, or None for any.
        side: The required height and width in pixels, or None for any.
    """

    name: str
    num_frames: int | None
    side: int | None

    @classmethod
    def of_model(cls, model: ModelConfig) -> "InputSize":
        """Return the size that a model's options determine."""
        options = model.parsed_options
        return cls(model.name, options.clip_frames, options.clip_side)

    def required_changes(self, sampling: SamplingConfig) -> dict[str, Any]:
        """Return the values that have to change in ``sampling`` for its clips to fit."""
        changes: dict[str, Any] = {}
        if self.num_frames not in (None, sampling.num_frames):
            changes["num_frames"] = self.num_frames
        if self.side and self.side != sampling.crop:
            changes["crop"] = self.side
            # The frames must be at least as large as the crop.
            for key, sides in (("resize", sampling.resize), ("short_side", sampling.short_side)):
                if sides and min(sides) < self.side:
                    changes[key] = [round(side * self.side / sampling.crop) for side in sides]
        return changes

    def sampling_problem(self, sampling: SamplingConfig, *, suggest_overrides: bool = True) -> str | None:
        """Check the training clips. Turn off ``suggest_overrides`` if they do not come from the recipe alone."""
        changes = self.required_changes(sampling)
        if not changes:
            return None
        actual = _describe(sampling.num_frames, sampling.crop)
        problem = f"{self.name} takes {_describe(self.num_frames, self.side)}, but the clips have {actual}."
        if not suggest_overrides:
            return problem
        values = ", ".join(f"{key}: {value}" for key, value in changes.items())
        return f"{problem} Set `overrides: {{sampling: {{{values}}}}}` in this experiment."

    def protocol_problem(self, name: str, protocol: EvalConfig) -> str | None:
        """Check the clips of the evaluation protocol ``name``."""
        has_wrong_length = protocol.num_clips == "all_frames" or protocol.num_frames not in (None, self.num_frames)
        if self.num_frames and has_wrong_length:
            problem = f"`{name}` does not use clips of {self.num_frames} frames, which {self.name} needs."
        elif self.side and protocol.crop not in (None, self.side):
            problem = f"`{name}` crops {protocol.crop} pixels, but {self.name} supports only {self.side}."
        else:
            return None
        return f"{problem} Replace it with a protocol that keeps the training size, such as `ten_clips`."

    def detection_problem(self) -> str | None:
        """Check that the model accepts whole frames, on which detectors are evaluated."""
        if self.side is None:
            return None
        return (
            f"{self.name} takes only {self.side}×{self.side} pixels, but a detector is evaluated on whole frames. "
            "Choose a model that accepts any input size."
        )


def _describe(num_frames: int | None, side: int | None) -> str:
    parts = [f"{num_frames} frames" if num_frames else "", f"{side}×{side} pixels" if side else ""]
    return " of ".join(filter(None, parts))
