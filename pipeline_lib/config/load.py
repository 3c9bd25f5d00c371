"""Load and validate the configuration files."""

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from pipeline_lib.config import overrides as command_line
from pipeline_lib.config.errors import validation_message
from pipeline_lib.config.merge import WORKFLOW_FOLDER, Sources, read_sources
from pipeline_lib.config.models import ModelEntry
from pipeline_lib.config.root import Config
from pipeline_lib.config.validate import check_references
from pipeline_lib.config.variants import expand_variants
from pipeline_lib.plugins import load_plugins
from pipeline_lib.utils.caches import PACKAGE
from pipeline_lib.utils.errors import UserError

CONFIGURATION_FILE = Path("config.yaml")


def find_project() -> Path:
    """Find the Snakefile and config.yaml: in the current folder if it is a clone, else with this library."""
    candidates = (Path(), PACKAGE / "project", PACKAGE.parent)
    return next((folder for folder in candidates if (folder / "workflow" / "targets.yaml").is_file()), Path())


def load(
    base: Path = CONFIGURATION_FILE,
    overlays: Iterable[Path] = (),
    changes: Mapping[str, Any] | None = None,
    networks: Mapping[str, ModelEntry] | None = None,
    settings: Sequence[str] = (),
) -> tuple[Config, Sources]:
    """Read, merge and validate the configuration. Also return the file that set each value.

    Args:
        base: Path of config.yaml. The files in ``workflow/`` next to it are read too.
        overlays: Additional configuration files. Later ones take precedence.
        changes: Values from Snakemake's ``--config``, which override all files. The key ``set`` holds settings.
        networks: The model registry by name. None skips the validation of ``model``.
        settings: Dotted ``KEY=VALUE`` overrides, applied last.

    Raises:
        UserError: If the configuration is invalid. The message gives the file, key, value and closest valid name.
    """
    plain, snakemake_settings = command_line.of_snakemake(changes)
    sources = read_sources(base, overlays, plain)
    command_line.retype(sources, Config)
    command_line.apply(sources, [*snakemake_settings, *settings], Config)
    expand_variants(sources)
    plugins = sources.values.get("plugins", [])
    try:
        if not isinstance(plugins, list):
            raise UserError(f"expected a list of files, not {plugins!r}.")
        load_plugins(plugins)
    except UserError as error:
        raise UserError(f"{sources.origin(('plugins',))}: plugins: {error}") from error
    try:
        # JSON's rules fit: a list may become a tuple and 1 a float, but "3" is not a number.
        text = json.dumps(sources.values, default=str)
        configuration = Config.model_validate_json(text, strict=True)
    except ValidationError as error:
        raise validation_message(error, Config, sources) from None
    check_references(configuration, sources, networks)
    _find_lists_beside(base, configuration)
    return configuration, sources


def _find_lists_beside(base: Path, configuration: Config) -> None:
    """Resolve built-in list files relative to config.yaml, since Snakemake may run with ``--directory``."""
    for dataset in configuration.datasets.values():
        for name, value in dataset.annotations.items():
            if value is not None and WORKFLOW_FOLDER in Path(value).parents:
                dataset.annotations[name] = str(base.parent / value)
