"""Select the settings class of an objective by its name.

This is the only module that refers to the settings of all objectives, and it is left out of the cache keys. Each
objective's own module imports its settings class instead, so editing that class reruns only the trainings that use it.
"""

from typing import Annotated, Any

from pydantic import Discriminator, Tag, WithJsonSchema

from pipeline_lib.config.detection import Detection, JointDetection
from pipeline_lib.config.objective_base import ObjectiveSettings
from pipeline_lib.config.objectives import (
    BUILTIN_OBJECTIVES,
    Classification,
    Distillation,
    FlowHistograms,
    FlowRegression,
    MotionDistillation,
    PluginObjective,
    StemDistillation,
)

EXCLUDE_FROM_FINGERPRINT = True


def _objective_tag(value: Any) -> str:
    name = value.get("name") if isinstance(value, dict) else getattr(value, "name", None)
    return str(name) if name in BUILTIN_OBJECTIVES else "plugin"


_PLUGIN_SCHEMA = {"type": "object", "not": {"properties": {"name": {"enum": list(BUILTIN_OBJECTIVES)}}}}

Objective = Annotated[
    Annotated[Classification, Tag("classification")]
    | Annotated[Distillation, Tag("distillation")]
    | Annotated[StemDistillation, Tag("stem_distillation")]
    | Annotated[FlowRegression, Tag("flow_regression")]
    | Annotated[FlowHistograms, Tag("flow_histograms")]
    | Annotated[MotionDistillation, Tag("modist")]
    | Annotated[Detection, Tag("detection")]
    | Annotated[JointDetection, Tag("joint_detection")]
    | Annotated[PluginObjective, WithJsonSchema(_PLUGIN_SCHEMA), Tag("plugin")],
    Discriminator(_objective_tag),
]

HEADS: dict[str, ObjectiveSettings] = {
    "flow_regression": FlowRegression(ce_weight=0.0),
    "detection": Detection(),
    "joint_detection": JointDetection(image_init="random"),
}
"""For each objective that can save an auxiliary head with its model, settings that build such a head."""
