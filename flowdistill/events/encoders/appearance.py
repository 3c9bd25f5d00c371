"""Apply the ``appearance`` encoder to the windows of a recording."""

from flowdistill.encoders.appearance import AppearanceEncoder
from flowdistill.events.windows import DEFAULT_WINDOW
from flowdistill.frames.views import NUM_PAIRS, View
from flowdistill.runs.spec import EncoderOptions
from pipeline_lib.utils.errors import UserError

STEPS_PER_VIEW = 3
"""The number of consecutive windows that share one view. A backbone is much slower than the other encoders."""


class WindowAppearanceEncoder(AppearanceEncoder):
    """Applies a ``FrozenBackbone`` or a ``FrozenExperiment`` to the whole frame."""

    # A window contains only this many distinct time points, and repeating frames would hide the motion.
    max_frames = NUM_PAIRS

    def _load_experiment(self, options: EncoderOptions) -> None:
        super()._load_experiment(options)
        self.views = [self.network.view]

    def _load_hub_model(self, options: EncoderOptions) -> None:
        super()._load_hub_model(options)
        if not self.network.backbone.embeds_frames:
            raise UserError(f"{options.backbone} takes only clips. For recordings, use X-CLIP or an image model.")
        side = self.network.side
        self.views = [View("frames", num_frames=2, side=side, stride=STEPS_PER_VIEW, min_window=DEFAULT_WINDOW)]

        # A view spans several steps, so it can blur the boundaries of events.
        outputs = {name: head.model_copy(update={"auxiliary": True}) for name, head in self.outputs.items()}
        # Two neighboring frames are too few to estimate a trend.
        outputs.pop("trend", None)
        self.outputs = outputs
