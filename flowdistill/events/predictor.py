"""Define the ``Predictor`` that ``load_model`` returns for an event model."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from flowdistill.events import hmm, repeats, windows
from flowdistill.events.adapter import EventAdapter
from flowdistill.events.config import EventConfig
from flowdistill.events.model import EventModel
from flowdistill.frames import reader
from flowdistill.frames.views import STEPS_PER_WINDOW
from flowdistill.inference.adapters import Adapter
from flowdistill.inference.export import (
    SHARED_MODULES,
    LoadedWeights,
    export_fused_model,
    write_card,
    write_preprocessing,
)
from flowdistill.inference.prediction import Prediction
from flowdistill.inference.predictor import FittedKind, NumClips, Predictor
from flowdistill.inference.timeline import Timeline
from flowdistill.inference.video import Stream
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.text import load_template

if TYPE_CHECKING:
    from flowdistill.fitting.clip_scorer import Scorer

EXCLUDE_FROM_FINGERPRINT = True
DATA_FILES = ("model_card.md.j2", "../inference/runtimes.md.j2", "../inference/metrics_and_classes.md.j2")


class EventPredictor(Predictor):
    """Finds events with the sliding windows and the hidden Markov model that a model was trained with."""

    _adapter: EventAdapter

    def __init__(self, adapter: EventAdapter, num_threads: int = 1, weights: LoadedWeights | None = None) -> None:
        super().__init__(adapter, num_threads, weights)
        self.context_seconds = windows.CONTEXT_BEFORE * adapter.config.window / STEPS_PER_WINDOW

    @property
    def scorer_type(self) -> "type[Scorer]":
        """The class with which ``evaluate`` reads events and scores timelines."""
        # Inference alone should not pay for importing the readers of labels.
        from flowdistill.events.scorer import EventScorer

        return EventScorer

    def check_windows(
        self,
        window: float | None = None,
        every: float | None = None,
        num_clips: NumClips | None = None,
        num_crops: Literal[1, 3] | None = None,
    ) -> None:
        """Raise ``UserError`` if any argument is given, because the model cannot change its windows."""
        self.adapter.protocol(num_clips, num_crops)
        for name, seconds in {"every": every, "window": window}.items():
            if seconds is not None:
                raise UserError(f"{self.name} always uses the windows that it was trained with. Leave out `{name}`.")

    def check_threshold(self, threshold: float | None) -> None:
        """Accept any threshold."""

    def check_averaging(self) -> None:
        """Raise ``UserError``, because ensembles do not decode timelines."""
        raise UserError(f"{self.name} detects events, but only clip classifiers can be averaged.")

    def _timeline(
        self, path: Path, protocols: Sequence[EvalConfig], window: float | None, every: float | None, cache: Path
    ) -> Timeline:
        return self._adapter.timeline(path, cache)

    def _stream(
        self, stream: Stream, protocols: Sequence[EvalConfig], window: float | None, every: float | None
    ) -> Iterator[Prediction]:
        return self._adapter.stream(stream, every)

    def _write_export(self, adapter: Adapter, weights: LoadedWeights, folder: Path, onnx: bool, pytorch: bool) -> None:
        """Write the weights, and with ``onnx`` the modules that the script in the model card imports."""
        assert isinstance(adapter, EventAdapter)
        context = {
            "adapter": adapter,
            "config": self.config,
            "evaluations": weights.metadata.get("evaluations", {}),
        }
        if onnx:
            context |= export_fused_model(adapter, folder / "model.onnx")
            write_preprocessing(folder, (hmm, reader, repeats, windows, *SHARED_MODULES))
        write_card(folder, load_template(__package__, DATA_FILES), [adapter], **context, onnx=onnx)
        write_bytes(folder / "model.safetensors", weights.content)


EVENT_MODEL = FittedKind(EventConfig, EventModel, EventAdapter, EventPredictor)
