"""Run an event model on labeled recordings and score its timelines, for ``flowdistill.evaluate``."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np
import pandas as pd

from flowdistill.events import hmm
from flowdistill.events.evaluation import compare, summarize
from flowdistill.events.labels import EventLabels, read_recordings
from flowdistill.events.recording import point_classes, widen_points
from flowdistill.events.report import render_timelines
from flowdistill.fitting.clip_scorer import Scorer, Scores
from flowdistill.frames.views import STEPS_PER_WINDOW
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.metrics.intervals import ResampledGroups, pseudo_values
from pipeline_lib.utils.errors import UserError

EXCLUDE_FROM_FINGERPRINT = True


class EventScorer(Scorer):
    """Scores an event model on the annotated time of recordings."""

    labels: EventLabels
    read_labels = staticmethod(read_recordings)

    def predict(self, ids: Sequence[str]) -> dict[str, str]:
        """Compute the timeline of each recording."""
        self._timelines = {}
        problems = {}
        with Progress("inference", len(ids), "recordings") as progress:
            for id in ids:
                try:
                    self._timelines[id] = self.model.timeline(
                        self.spec.footage[id].file, cache=self.spec.run, warn=False
                    )
                    self.flagged.add(id, self._timelines[id].warning)
                except UserError as error:
                    problems[id] = str(error)
                progress.advance()
        return problems

    def score(self, rows: pd.DataFrame) -> Scores:
        """Compute the metrics of ``fit``. The events of a class that the model does not know count as missed."""
        recordings = self.labels.usable_recordings(self.spec.manifest)
        labeled = {event.label for id in rows.index for event in recordings[id].events}
        unknown = sorted(labeled.difference(self.model.classes))
        points = (*self.model.config.point_classes, *point_classes(recordings.values()))
        point_seconds = hmm.PHASES * self.model.config.window / STEPS_PER_WINDOW

        spans = []
        events = []
        for id in rows.index:
            timeline = self._timelines[id]
            events += [(timeline.video, *event) for event in timeline.events]
            probabilities = np.pad(timeline.probabilities, [(0, 0), (0, len(unknown))])
            classes = (*timeline.classes, *unknown)
            timeline = replace(timeline, classes=classes, probabilities=probabilities, point_classes=points)
            spans += compare(id, widen_points(recordings[id], point_seconds), timeline)

        results = summarize(spans, name=self.model.name)
        # F1 is the fraction of all predicted and labeled events that have a match.
        has_match = [np.concatenate(span.match(0.5)) for span in spans]
        num_matched = np.array([matches.sum() for matches in has_match])
        num_events = np.array([len(matches) for matches in has_match])
        samples = ResampledGroups(range(len(spans)), [span.group for span in spans])
        values = pseudo_values(lambda weights: weights @ num_matched / max(weights @ num_events, 1), samples)

        table = pd.DataFrame(events, columns=["path", "label", "start", "end", "score"])
        return Scores(results, results.per_class or {}, table, values, samples, partial(render_timelines, spans))
