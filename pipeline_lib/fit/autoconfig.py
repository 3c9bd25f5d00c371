"""Write the commented config that ``flowdistill fit`` runs (docs/fit.md)."""

import itertools
import json
import logging
import shlex
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

import yaml
from pydantic import Field, ValidationError

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.layout import FUSION, FUSION_REPORT
from pipeline_lib.config.base import Section
from pipeline_lib.config.data import MAX_AUTO_SHARDS
from pipeline_lib.config.fit import HEADER
from pipeline_lib.config.merge import read_yaml
from pipeline_lib.config.model_options import DEFAULT_BACKBONE
from pipeline_lib.config.registry import PLUGINS, SOURCES
from pipeline_lib.data.datasets.scan import DatasetScan, Kind, scan_dataset
from pipeline_lib.data.video.regions import Region, read_regions, write_regions
from pipeline_lib.fit.history import MODELS
from pipeline_lib.fit.report import HELD_OUT
from pipeline_lib.models.pretrained import hub
from pipeline_lib.plugins import load_plugins
from pipeline_lib.utils.errors import UserError, nearest
from pipeline_lib.utils.gpu import outdated_driver, visible_gpus
from pipeline_lib.utils.storage import as_path
from pipeline_lib.utils.text import load_template

logger = logging.getLogger(__name__)

DATA_FILES = ("config.yaml.j2",)

DATAFRAME = ".dataframe.csv"
"""The labels that were given as a DataFrame. The path stays relative, so that a run can be moved or copied."""

# Loading the backbone takes as long as embedding this many clips, so no job gets fewer.
_MIN_CLIPS_PER_SHARD = 20
_MAX_CLIPS_PER_SHARD = 1000
_MAX_THREADS = 4
_REGIONS = "regions.csv"
_BACKBONE_ALIASES = {
    "none": None,
    "vjepa2": "facebook/vjepa2-vitl-fpc16-256-ssv2@4aa02df83918538fc21cfaf576382fa20e489a80",
}
_OPTIONS = ".options.json"


class FitOptions(Section):
    """The arguments of ``flowdistill.fit`` that a run's config was written from. The run stores them."""

    labels: str
    backbone: str | None = None
    plugins: list[str] = []
    encoders: list[str] = []
    folds: int | None = Field(default=None, ge=2, le=20)
    kind: Kind | None = None
    classes: list[str] = []
    regions: dict[str, list[Region]] = {}
    columns: dict[str, str] = {}
    window: float | None = Field(default=None, gt=0)

    @classmethod
    def parse(cls, values: Mapping[str, Any]) -> Self:
        """Validate options. The ``UserError`` names the first wrong one."""
        try:
            return cls.model_validate(values)
        except ValidationError as error:
            problem = error.errors()[0]
            raise UserError(f"{problem['loc'][0]}: {problem['msg']}.") from None


def read_options(run: Path) -> FitOptions | None:
    """Return the options of a run; None if it has not been configured."""
    if not (run / _OPTIONS).is_file() or not (run / "config.yaml").is_file():
        return None
    return FitOptions.parse(json.loads((run / _OPTIONS).read_bytes()))


def check_output(run: Path, options: FitOptions, force: bool) -> None:
    """Check that ``fit`` may write into a folder.

    Args:
        run: The output folder, which need not exist.
        options: The options of this call.
        force: Accept a run that was made with other options.

    Raises:
        UserError: If the folder holds other files that would be replaced, or a run with other options.
    """
    config = run / "config.yaml"
    if run.is_file() or (config.is_file() and not config.read_bytes().startswith(HEADER.encode())):
        raise UserError(
            f"--output {run} is not a folder that `fit` made, whose config.yaml begins with `{HEADER}`. Choose "
            "another one, or restore that line."
        )
    for name in (HELD_OUT, FUSION_REPORT, FUSION, MODELS):
        if (run / name).exists() and not config.is_file():
            raise UserError(f"`fit` would replace {run / name}. Choose another --output.")

    stored = read_options(run)
    if stored and stored != options and not force:
        changed = [f"{name}: {value or 'default'}" for name, value in stored if value != getattr(options, name)]
        raise UserError(
            f"{run} was made with other options ({'; '.join(changed)}). Repeat them, or pass --force to rewrite its "
            f"config. `flowdistill fit {shlex.quote(str(run))}` refits it with its own labels and options."
        )


def _choose_window(run: Path, scan: DatasetScan, window: float | None) -> DatasetScan:
    """Set the given window, or else keep the run's, so that new labels do not discard its features."""
    if not scan.dataset.window:
        if window:
            raise UserError("--window applies to recordings, but these videos are read as clips.")
        return scan
    if window is None and (run / "config.yaml").is_file():
        # A broken config is a reason to rewrite it.
        with suppress(UserError, KeyError, TypeError):
            window = read_yaml(run / "config.yaml")["datasets"]["videos"]["window"]
        if window and window != scan.dataset.window:
            logger.info(f"Keeping the window of {window:g} s. --window {scan.dataset.window:g} may suit these labels.")
    return replace(scan, dataset=scan.dataset.model_copy(update={"window": window or scan.dataset.window}))


def _choose_regions(run: Path, options: FitOptions) -> dict[str, list[Region]]:
    """Return the run's regions, which ``review`` may have changed, unless the option has changed."""
    stored = read_options(run)
    if (run / _REGIONS).is_file() and options.regions == (stored.regions if stored else {}):
        return read_regions(run / _REGIONS)
    return options.regions


def _scan(run: Path, options: FitOptions, regions: dict[str, list[Region]]) -> DatasetScan:
    """Read the labels, and infer the config of their dataset."""
    is_dataframe = options.labels == DATAFRAME
    labels = run / DATAFRAME if is_dataframe else as_path(options.labels)

    # The run keeps its own regions until the new ones have been checked.
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, _REGIONS)
        write_regions(path, regions)
        scan = scan_dataset(labels, options.kind, options.columns, options.classes, path if regions else None)

    if not is_dataframe:
        return scan
    annotations = dict.fromkeys(scan.dataset.annotations, DATAFRAME)
    return replace(scan, dataset=scan.dataset.model_copy(update={"annotations": annotations}))


def write_config(run: Path, options: FitOptions, num_cores: int) -> None:
    """Scan the labels, and write a run's ``config.yaml`` and options. A different earlier config is kept.

    Args:
        run: The output folder.
        options: The arguments of ``fit``.
        num_cores: Determines the number of shards, and of threads per shard.
    """
    regions = _choose_regions(run, options)
    scan = _scan(run, options, regions)
    text = _config_text(_choose_window(run, scan, options.window), options, num_cores).encode()

    config = run / "config.yaml"
    if config.is_file() and config.read_bytes() != text:
        backups = (run / f"config.{number}.yaml" for number in itertools.count(1))
        backup = next(path for path in backups if not path.exists())
        write_bytes(backup, config.read_bytes())
        logger.warning(f"The previous config is now {backup}. Copy any edits of yours from there.")

    # After a kill, the old options must not describe the new config.
    (run / _OPTIONS).unlink(missing_ok=True)
    if regions or (run / _REGIONS).exists():
        write_regions(run / _REGIONS, regions)
    write_bytes(config, text)
    write_bytes(run / _OPTIONS, json.dumps(options.model_dump(), indent=2).encode())
    logger.info(f"Wrote {config}")


def _pin(backbone: str) -> str:
    """Return a backbone's name with its revision, or its absolute folder. No weights are downloaded."""
    try:
        return hub.pin(backbone)
    except UserError as error:
        raise UserError(f"--backbone: {error} Or pass `--backbone none`, which needs no download.") from None


def _yaml(value: Any) -> str:
    text = yaml.safe_dump(value, default_flow_style=True, allow_unicode=True, width=10_000, sort_keys=False)
    return text.removesuffix("...\n").strip()


def _num_shards(scan: DatasetScan, num_cores: int) -> int:
    """Choose one shard per core, but neither tiny nor huge ones."""
    if scan.dataset.window:
        return min(len(scan.videos), num_cores)
    num_clips = len(scan.videos)
    num_shards = max(min(num_cores, num_clips // _MIN_CLIPS_PER_SHARD), num_clips // _MAX_CLIPS_PER_SHARD, 1)
    return min(num_shards, MAX_AUTO_SHARDS)


def _encoders(options: FitOptions) -> list[str]:
    """Return the encoders that were named, or else those that the plug-ins register."""
    load_plugins(options.plugins)
    registered = PLUGINS["encoder"]
    for name in options.encoders:
        if name not in registered:
            raise UserError(f"--encoder: no --plugin registers `{name}`. {nearest(name, registered)}")
    provided = [name for name, plugin in registered.items() if SOURCES.get(plugin.module) in options.plugins]
    if options.plugins and not options.encoders and not provided:
        raise UserError(f"--plugin: no new encoder in {', '.join(options.plugins)}. Name one with --encoder.")
    return options.encoders or provided


def _config_text(scan: DatasetScan, options: FitOptions, num_cores: int) -> str:
    name = options.backbone or DEFAULT_BACKBONE
    backbone = _BACKBONE_ALIASES.get(name, name)
    has_held_out_set = any(video.subsets[0] in ("test", "validation") for video in scan.videos)
    num_shards = _num_shards(scan, num_cores)
    return load_template(__package__, DATA_FILES).render(
        yaml=_yaml,
        plugins=options.plugins,
        encoders=_encoders(options),
        dataset=scan.dataset,
        # Beside a held-out set, the folds only find doubtful labels.
        num_folds=options.folds or (2 if has_held_out_set else 3),
        num_shards=num_shards,
        num_threads=max(1, min(_MAX_THREADS, num_cores // num_shards)),
        backbone=backbone and _pin(backbone),
        int8=not visible_gpus() or bool(outdated_driver()),
    )
