"""Report content for flow prediction: end-point errors (EPE)."""

from functools import partial

from pipeline_lib.metrics.intervals import Difference, ResampledGroups, difference_of_videos
from pipeline_lib.report.results import Groups, MetricColumn, Presentation, SplitReplicates
from pipeline_lib.tasks.flow_probe.metrics import errors_of_replicates

_error = partial(MetricColumn, unit="px", higher_is_better=False)


class FlowPresentation(Presentation):
    """``Presentation`` for flow prediction."""

    columns = (
        _error(
            "end_point_error",
            "EPE",
            "EPE, the end-point error, is the mean distance between predicted and stored flow on the decoder's grid, "
            "in pixels of the stored frames.",
        ),
        _error(
            "end_point_error_unit",
            "EPE, unit direction",
            "“Unit direction” first normalizes the predicted sine and cosine.",
            reported=False,
        ),
        _error("end_point_error_zeros", "No motion", "“No motion” is the error of predicting zero flow."),
        _error(
            "end_point_error_mean_flow",
            "Mean flow",
            "“Mean flow” is that of predicting each clip's mean flow.",
            reported=False,
        ),
        _error("moving_end_point_error", "EPE where it moves"),
        _error("moving_end_point_error_zeros", "No motion there", reported=False),
    )

    def difference(self, split: SplitReplicates, groups: Groups) -> Difference:
        """Compute the EPE difference in pixels."""
        ids, errors = errors_of_replicates(split.paths, split.names)
        return difference_of_videos(*split.separate(errors), split.paired, ResampledGroups.of(ids, groups))


PRESENTATION = FlowPresentation()
