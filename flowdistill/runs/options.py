"""Read and write the options of a run of ``flowdistill fit``, which the run stores in its ``config.yaml``.

The file holds only what the user chose. Everything else is inferred again by every fit, so that a refit behaves like a
fresh one. Paths are absolute in memory and relative to the run on disk, so a project can be moved or copied, by the
same rule as a folder of ``flowdistill distill``.
"""

import textwrap
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path, PureWindowsPath
from typing import Any, Literal, Self

import yaml
from pydantic import Field, ValidationError

from flowdistill.runs.layout import HEADER, RunLayout, is_run
from flowdistill.runs.spec import run_layout
from flowdistill.runs.trust import check_plugins
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.config.base import Section
from pipeline_lib.config.merge import read_yaml
from pipeline_lib.config.relative_paths import path_resolver, remember_location
from pipeline_lib.utils.errors import UserError, nearest
from pipeline_lib.utils.paths import stored_path

EXCLUDE_FROM_FINGERPRINT = True

DATASET_KEYS = (
    "filter",
    "group_pattern",
    "infer_groups",
    "max_failed_fraction",
    "max_reject_fraction",
    "max_seconds",
    "min_frames",
    "min_short_side",
    "on_decode_error",
    "probe",
    "probe_timeout_seconds",
)
"""The keys of ``DatasetConfig`` that ``FitOptions.dataset`` may set. ``fit`` infers the remaining ones."""

_PREAMBLE = f"""{HEADER}wrote this file. Keep this line, which marks the folder as a run.
# To change an option, edit it here and run `flowdistill fit` on this folder. Paths are relative to this folder.
"""


class FitOptions(Section):
    """The options of a run. ``flowdistill.fit`` documents those that are also command-line options."""

    labels: str
    """The table of labels, or the folder with one subfolder per class."""
    more_labels: list[str] = []
    """The other lists, if there is one per subset. The name of each says whether it is train, val or test."""
    videos: str | None = None
    """The folder that holds the videos, if the paths in the table do not start at its own folder."""
    kind: Literal["clips", "recordings"] | None = None
    """Either clips or recordings. By default, videos are recordings if their labels have times."""
    classes: list[str] = []
    """The classes to use, each as NAME, or as NAME=CLASS to rename it. "*" keeps all other classes."""
    columns: dict[str, str] = {}
    """The name of your column for each role, such as {start: tmin}."""
    window: float | None = Field(default=None, ge=0.2)
    """Seconds of a recording that the model sees at once. The default is 2, or less if the events are brief."""
    folds: int | None = Field(default=None, ge=2, le=20)
    """The number of cross-validation folds. The default is 3, or 2 if there is a validation or test set."""
    backbone: str | None = None
    """A model on the Hub, ./FOLDER, xclip, vjepa2 or none. The default is xclip for clips and none for recordings."""
    int8: bool | None = None
    """Whether the backbone runs in int8 on the CPU. By default, it does unless this machine has a GPU."""
    plugins: list[str] = []
    """Python files or modules that register encoders."""
    encoders: list[str] = []
    """The plug-in encoders to use. By default, all encoders of the plug-ins are used."""
    short_side: int | None = Field(default=None, ge=16)
    """Larger frames are scaled down to this short side, in pixels. The default is 360, or 270 for recordings."""
    class_weights: bool = True
    """Whether to weight each class by the inverse of its frequency."""
    dataset: dict[str, Any] = {}
    """Settings of the data checks (docs/keys.md), such as {infer_groups: false, max_reject_fraction: 0.8}."""

    @classmethod
    def parse(cls, values: Mapping[str, Any], origin: str = "") -> Self:
        """Validate options, and raise a ``UserError`` that starts with ``origin`` for the first invalid one."""
        for name in sorted(values.keys() - cls.model_fields.keys()):
            raise UserError(f"{origin}`{name}` is not an option of `fit`. {nearest(name, cls.model_fields)}")
        try:
            options = cls.model_validate(values)
        except ValidationError as error:
            problem = error.errors()[0]
            raise UserError(f"{origin}{problem['loc'][0]}: {problem['msg']}.") from None
        for name in sorted(options.dataset.keys() - DATASET_KEYS):
            raise UserError(f"{origin}dataset.{name} cannot be set for `fit`. {nearest(name, DATASET_KEYS)}")
        return options

    @property
    def all_labels(self) -> list[str]:
        """The folder or the table of labels, or the list of each subset."""
        return [self.labels, *self.more_labels]

    @property
    def available_plugins(self) -> list[str]:
        """The plug-ins without the files that are missing, for which the user can name a new location."""
        return [source for source in self.plugins if not source.endswith(".py") or Path(source).is_file()]

    @property
    def paths(self) -> list[str]:
        """The values that may be paths."""
        values = [*self.all_labels, self.videos, self.backbone, *self.plugins]
        return list(filter(None, values))

    def map_paths(self, convert: Callable[[str], str]) -> Self:
        """Return a copy in which ``convert`` has been applied to every path."""
        paths = self.model_dump(include={"labels", "videos"}, exclude_none=True)
        changes: dict[str, Any] = {name: convert(path) for name, path in paths.items()}
        changes["more_labels"] = list(map(convert, self.more_labels))
        changes["plugins"] = [convert(source) if source.endswith(".py") else source for source in self.plugins]
        if self.backbone and (self.backbone.startswith((".", "~", "/")) or Path(self.backbone).is_absolute()):
            changes["backbone"] = convert(self.backbone)
        return self.model_copy(update=changes)


def _stored_options(run: Path) -> FitOptions:
    """Read the options of a run as they are written, with relative paths."""
    config = RunLayout(run.absolute()).config()
    return FitOptions.parse(read_yaml(config), f"{config}: ")


def run_path_resolver(run: Path) -> Callable[[str], str]:
    """Return a function that makes a run's stored paths absolute, whether or not the files were moved with the run."""
    return path_resolver(RunLayout(run).config(), _stored_options(run).paths)


def read_options(run: Path) -> FitOptions | None:
    """Read the options of a run, with absolute paths. Return None if the folder is not a run.

    Raises:
        UserError: If the options are invalid, or the run has been moved so that a path could mean either of two files.
    """
    if run_layout(run) is None:
        return None
    return _stored_options(run).map_paths(run_path_resolver(run))


def write_options(run: Path, options: FitOptions) -> None:
    """Write the ``config.yaml`` of a run, unless it already holds these options. Defaults are written as comments."""
    config = RunLayout(run).config()
    options = options.map_paths(lambda path: stored_path(path, run))
    chosen = options.model_dump(exclude_defaults=True)

    if not config.is_file() or read_yaml(config) != chosen:
        paragraphs = [_PREAMBLE]
        for name, schema in FitOptions.model_json_schema()["properties"].items():
            entry = yaml.safe_dump({name: getattr(options, name)}, allow_unicode=True, width=10_000)
            paragraphs.append(f"# {schema['description']}\n{entry if name in chosen else textwrap.indent(entry, '# ')}")
        write_bytes(config, "\n".join(paragraphs).encode())
    remember_location(config)


def annotation_files(run: Path) -> list[Path]:
    """List the tables that hold the labels of a run, so that no command overwrites them."""
    if run_layout(run) is None:
        return []
    stored = _stored_options(run).all_labels
    paths = [run / path for path in stored]
    # Inference needs no labels, so it goes on even if it is unclear where they are after a move.
    with suppress(UserError):
        paths = [Path(path) for path in map(run_path_resolver(run), stored)]
    return [path for path in paths if path.is_file()]


def locate_backbone(backbone: str, weights: Path) -> str:
    """Return where a model's backbone is now. Its folder may have been moved together with the model's run."""
    if PureWindowsPath(backbone).anchor and not Path(backbone).exists():
        # The weights are either directly in the run, or in its export.
        for folder in weights.absolute().parents[:2]:
            options = read_options(folder)
            if options and options.backbone and Path(options.backbone).exists():
                return options.backbone
    return backbone


def stored_plugins(run: Path) -> list[str]:
    """List the available plug-ins that a folder names if it is a run. They may not have been approved."""
    if not is_run(run) or not _stored_options(run).plugins:
        return []
    return _stored_options(run).map_paths(run_path_resolver(run)).available_plugins


def run_plugins(run: Path) -> list[str]:
    """List the available plug-ins of a run. Raise ``UserError`` if the user has not named or approved one of them."""
    sources = stored_plugins(run)
    check_plugins(run, sources)
    return sources
