"""Define the settings of the encoders of recordings, and the configuration of a saved event model."""

from typing import Literal

from flowdistill.runs.spec import EncoderOptions, FusedConfig

CHANGED_PIXELS = "change.counts"
"""The name of the features that ``thresholds`` is applied to."""


class WindowOptions(EncoderOptions):
    """The settings of the encoders that are applied to the sliding windows of a recording."""

    builtin = {
        "activity": "flowdistill.events.encoders.activity:ActivityEncoder",
        "appearance": "flowdistill.events.encoders.appearance:WindowAppearanceEncoder",
        "change": "flowdistill.events.encoders.change:ChangeEncoder",
        "motion": "flowdistill.events.encoders.motion:WindowMotionEncoder",
        "scene": "flowdistill.events.encoders.scene:SceneEncoder",
    }
    view_kinds = ("frames", "pairs", "activity", "change")
    embed_module = "flowdistill.events.embed"

    window: float


class EventConfig(FusedConfig):
    """The configuration of an event model. Its ``window`` is the length of the sliding window."""

    finds_events: Literal[True] = True
    """Tells ``load_model`` what kind of model this is."""
    point_classes: tuple[str, ...] = ()
    """The classes whose events have no duration."""

    @property
    def encoder_options(self) -> WindowOptions:
        """The settings that the encoders were built with."""
        return WindowOptions(backbone=self.backbone, int8=self.int8, window=self.window)
