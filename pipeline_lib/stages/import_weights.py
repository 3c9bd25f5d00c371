"""Convert pretrained weights. This stage has no cache key."""

from pathlib import Path
from typing import Any

from pydantic import Json

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.experiments import CHECKPOINT_FILES
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.utils.errors import UserError


def run(
    source: str,
    root: Path,
    output: Path | None = None,
    file: Path | None = None,
    model: str | None = None,
    options: Json[dict[str, Any]] | None = None,
    offline: bool = False,
) -> None:
    """Convert a pretrained checkpoint, which is downloaded unless --file gives it."""
    from pipeline_lib.models.pretrained.hub import fetched
    from pipeline_lib.models.pretrained.importer import import_checkpoint, import_file
    from pipeline_lib.models.pretrained.sources import find_source

    layout = Layout(root)
    output = output or layout.imported(source)
    file = file or fetched(source, find_source(source), layout, offline)
    if output.exists() and file.exists() and output.samefile(file):
        raise UserError(f"{output} is the checkpoint and would be overwritten. Choose a different --output.")

    if source.startswith(CHECKPOINT_FILES) and model is not None:
        config = import_file(file, output, ModelConfig(name=model, options=options or {}))
    else:
        config = import_checkpoint(source, file, output, model, options)
    head = f"{config.num_classes} classes" if config.num_classes else "no classifier"
    print(f"{output}: {config.model.name}, {head}")
