"""Adapt a plug-in's loss function to the ``TrainingObjective`` interface."""

from collections.abc import Callable

from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.objectives import PluginObjective
from pipeline_lib.config.registry import PLUGINS
from pipeline_lib.loading.batches import input_clip
from pipeline_lib.models.base import LOGITS
from pipeline_lib.objectives.base import Forward, Outputs, TrainingObjective
from pipeline_lib.utils.errors import UserError


def _on_batches(model: Forward, modality: str, with_logits: bool = True) -> Callable[..., Outputs]:
    def forward(batch: Outputs, *layers: str) -> Outputs:
        if with_logits:
            layers = (*layers, LOGITS)
        elif not layers or LOGITS in layers:
            raise UserError("the loss reads the teacher's logits, but was registered with `teacher_logits=False`.")
        return model(input_clip(batch, modality), tuple(dict.fromkeys(layers)))

    return forward


class FunctionObjective(TrainingObjective):
    """An objective that was registered with ``register_objective``."""

    settings: PluginObjective

    def __init__(self, spec: TrainingSpec) -> None:
        super().__init__(spec)
        self.plugin = PLUGINS["objective"][spec.objective.name]
        self.options = dict(self.plugin.options.model_validate(spec.objective.model_extra))

    def losses(self, student: Forward, batch: Outputs, teacher: Forward | None = None) -> Outputs:
        """Call the registered function, and return its losses with all but ``total`` detached.

        Args:
            student: The model. The function receives it as a callable of a batch and layer names.
            batch: The micro-batch, passed on unchanged.
            teacher: Passed like ``student``, if the experiment has one.

        Raises:
            UserError: If the function returns neither a scalar nor a dict of scalars with ``total``.
        """
        models = {"student": _on_batches(student, self.modality)}
        if teacher is not None and self.spec.teacher is not None:
            models["teacher"] = _on_batches(teacher, self.spec.teacher.modality, self.settings.distills_logits)

        result = self.plugin.function(batch=batch, **models, **self.options)
        losses = result if isinstance(result, dict) else {"total": result}
        if "total" not in losses or any(getattr(loss, "ndim", None) != 0 for loss in losses.values()):
            raise UserError(f"`{self.settings.name}` must return a scalar tensor, or a dict of them with `total`")
        return {name: loss if name == "total" else loss.detach() for name, loss in losses.items()}


build = FunctionObjective
