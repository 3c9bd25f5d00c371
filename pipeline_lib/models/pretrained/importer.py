"""Import third-party pretrained checkpoints for fine-tuning and inference."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.digest import file_digest
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.models.io import save_weights
from pipeline_lib.models.pretrained.checkpoint_files import read_checkpoint
from pipeline_lib.models.pretrained.publishers import check_digest, classes, convert
from pipeline_lib.models.pretrained.sources import find_source
from pipeline_lib.utils.errors import UserError

FRAME_FORMAT = FrameFormat(short_side=256, jpeg_quality=95)
"""Frame format for imported models: at least as large as their crops, and nearly lossless."""


def import_checkpoint(
    name: str,
    file: Path,
    out: Path,
    model: str | None = None,
    options: Mapping[str, Any] | None = None,
    modality: str = "rgb",
) -> tuple[dict[str, Any], int]:
    """Convert a pretrained checkpoint and save it in this library's format.

    Args:
        name: Name of the pretrained source.
        file: Original checkpoint.
        out: Output ``.safetensors`` file.
        model: Target video model. Defaults to the source's.
        options: Overrides of the model's options.
        modality: ``rgb``, or ``flow`` to average a video model's stem over its input channels.

    Returns:
        The metadata from ``convert`` plus the number of ``tensors``, and the total number of elements.

    Raises:
        UserError: If the source is unknown, or the file is missing, corrupt, unsafe to load, incompatible with the
            model or contains non-finite values.
    """
    source = find_source(name)
    check_digest(file)
    state, model_info = convert(
        source, read_checkpoint(file), model=model, options=options, in_channels=3 if modality == "rgb" else 2
    )
    bad_keys = [key for key, tensor in state.items() if not bool(tensor.isfinite().all())]
    if bad_keys:
        raise UserError(
            f"{file}: {len(bad_keys)} of {len(state)} tensors have values that are not finite ({bad_keys[0]}). "
            "float16 overflows above 65,504: if the file uses it, save it in float32."
        )
    class_names = classes(source)
    config = InferenceConfig(
        model=model_info["model"],
        modality=modality,
        two_dimensional=source.two_dimensional,
        task="classification" if model_info["num_classes"] else None,
        num_classes=model_info["num_classes"],
        classes=class_names if class_names is not None and len(class_names) == model_info["num_classes"] else None,
        sampling=source.clip,
        frame_format=FRAME_FORMAT,
    )
    metadata = {
        "config": config.model_dump(mode="json"),
        "source": name,
        "source_digest": file_digest(file),
        "about": source.about,
    }
    save_weights(out, state, metadata)
    return model_info | {"tensors": len(state)}, sum(tensor.numel() for tensor in state.values())
