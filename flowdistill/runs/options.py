"""Read and write the options of a run of ``flowdistill fit``, which the run stores in its ``config.yaml``.

The file holds only what the user chose. Everything else is inferred again by every fit, so that a refit behaves like a
fresh one. Paths are absolute in memory and relative to the run on disk, so a project can be moved or copied.
"""

import textwrap
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path, PureWindowsPath
from typing import Any, Literal, Self

import yaml
from pydantic import ConfigDict, Field, ValidationError

from flowdistill.runs.layout import HEADER, RunLayout
from flowdistill.runs.spec import run_layout
from flowdistill.runs.trust import check_plugins
from flowdistill.temporal.regions import Region
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.config.base import Section
from pipeline_lib.config.merge import read_yaml
from pipeline_lib.utils.errors import UserError, nearest
from pipeline_lib.utils.paths import AmbiguousMoveError, absolute_path, base_folder, resolver, stored_path
from pipeline_lib.utils.platforms import shell_command

EXCLUDE_FROM_FINGERPRINT = True

LAST_COMMIT_WITH_EDIT_LOG = "d4a50b48"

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
    """The label file, or the folder of videos."""
    more_labels: list[str] = []
    """Further label files, such as those of other coders."""
    videos: str | None = None
    """The folder that holds the videos, if they are not where the label file says."""
    kind: Literal["clips", "recordings"] | None = None
    """Either clips or recordings. By default, it is inferred from the labels and the duration of the videos."""
    classes: list[str] = []
    """The classes to use, each as NAME, or as NAME=CLASS to rename it. "*" keeps all other classes."""
    columns: dict[str, str] = {}
    """The name of your column for each role, such as {start: tmin}."""
    regions: str | None = None
    """The CSV file of regions. The default is regions.csv in this folder, if it exists."""
    sheet: str | None = None
    """The study sheet. The default is sheet.csv in this folder, if it exists."""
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
    def available_plugins(self) -> list[str]:
        """The plug-ins without the files that are missing, for which the user can name a new location."""
        return [source for source in self.plugins if not source.endswith(".py") or Path(source).is_file()]

    @property
    def paths(self) -> list[str]:
        """The values that may be paths."""
        values = [self.labels, *self.more_labels, self.videos, self.regions, self.sheet, self.backbone, *self.plugins]
        return list(filter(None, values))

    def map_paths(self, convert: Callable[[str], str]) -> Self:
        """Return a copy in which ``convert`` has been applied to every path."""
        paths = self.model_dump(include={"labels", "videos", "regions", "sheet"}, exclude_none=True)
        changes: dict[str, Any] = {name: convert(path) for name, path in paths.items()}
        changes["more_labels"] = list(map(convert, self.more_labels))
        changes["plugins"] = [convert(source) if source.endswith(".py") else source for source in self.plugins]
        if self.backbone and (self.backbone.startswith((".", "~", "/")) or Path(self.backbone).is_absolute()):
            changes["backbone"] = convert(self.backbone)
        return self.model_copy(update=changes)


class KnownVideo(Section):
    """A video file as the last fit saw it."""

    content: str
    """The digest by which codings refer to the file."""
    seconds: float | None = None
    size: tuple[int, int] | None = None
    """The width and height."""
    fps: float | None = None
    regions: tuple[Region, ...] = ()
    is_coded: bool = False
    """Whether it is a recording with labels, or a labeled clip in a run with label files."""


class LastFit(Section):
    """What a run remembers about its last fit. It serves to notice moved and replaced videos."""

    model_config = ConfigDict(extra="ignore")

    folder: str = ""
    """Where the run was. If only the run has been moved since, its relative paths still start there."""
    window: float | None = None
    label_files: list[str] = []
    files: dict[str, KnownVideo] = {}
    """The videos, by their ``stored_path``."""
    moved: dict[str, str] = {}
    """The key in ``files`` for each former path, which the user's files may still name."""

    @classmethod
    def read(cls, run: Path) -> Self:
        """Read the record of a run. It is empty if the file is missing or damaged."""
        with suppress(OSError, ValidationError):
            return cls.model_validate_json(RunLayout(run).last_fit().read_bytes())
        return cls()

    def write(self, run: Path) -> None:
        """Replace the record of a run."""
        write_bytes(RunLayout(run).last_fit(), self.model_dump_json(indent=1).encode())


def stored_options(run: Path) -> FitOptions:
    """Read the options of a run as they are written, with relative paths."""
    config = RunLayout(run.absolute()).config()
    return FitOptions.parse(read_yaml(config), f"{config}: ")


def find_base(run: Path) -> Path:
    """Return the ``base_folder`` of a run, judging by all the files that its options and its last fit name."""
    last = LastFit.read(run)
    if last.folder in ("", run.as_posix()) or not RunLayout(run).config().is_file():
        return run
    options = stored_options(run)
    try:
        return base_folder(run, Path(last.folder), [*options.paths, *last.label_files, *last.files])
    except AmbiguousMoveError as error:
        commands = []
        for base in (Path(last.folder), run):
            chosen = options.map_paths(resolver(run, None, base))
            videos = ["--videos", chosen.videos] if chosen.videos else []
            words = ["flowdistill", "fit", chosen.labels, *chosen.more_labels, *videos, "-o", str(run)]
            commands.append(f"`{shell_command(words)}`")
        raise AmbiguousMoveError(f"{error} Name the files again, with {' or '.join(commands)}.") from None


def rebase(run: Path, base: Path) -> None:
    """Store the paths of a moved run, which start at ``base``, relative to its present folder."""
    last = LastFit.read(run)
    if last.folder in ("", run.as_posix()):
        return
    resolve = resolver(run, Path(last.folder), base)

    def convert(path: str) -> str:
        return stored_path(resolve(path), run)

    write_options(run, stored_options(run).map_paths(resolve))
    LastFit(
        folder=run.as_posix(),
        window=last.window,
        label_files=list(map(convert, last.label_files)),
        files={convert(path): video for path, video in last.files.items()},
        moved={convert(old): convert(new) for old, new in last.moved.items()},
    ).write(run)


def path_resolver(run: Path) -> Callable[[str], str]:
    """Return a function that makes a run's stored paths absolute, whether or not the files were moved with the run."""
    base = run = Path(absolute_path(run))
    former = Path(LastFit.read(run).folder or run)
    if former != run:
        # Only the commands that read the labels have to stop. The model is usable wherever it is.
        with suppress(AmbiguousMoveError):
            base = find_base(run)
    return resolver(run, former, base)


def refuse_edit_log(run: Path) -> None:
    """Raise ``UserError`` if a run has hand coding in the ``edits.csv`` of a development version."""
    log = run / "edits.csv"
    if log.is_file() and log.stat().st_size:
        export = shell_command(["flowdistill", "review", str(run), "-o", "labels.csv"])
        refit = shell_command(["flowdistill", "fit", "labels.csv", "-o", str(run), "--force"])
        raise UserError(
            f"{log} holds labels in a format that is no longer read. Commit {LAST_COMMIT_WITH_EDIT_LOG} is the last "
            f"one that converts it. Install that commit, and export your labels with `{export}`. Then move edits.csv "
            f"and the folder codings out of the run, return to this version, and run `{refit}`."
        )


def read_options(run: Path) -> FitOptions | None:
    """Read the options of a run, with absolute paths. Return None if the folder is not a run."""
    return parse_options(run) if run_layout(run) else None


def parse_options(run: Path) -> FitOptions:
    """Read the options of a run without checking its links. Use ``read_options`` unless you write nothing."""
    refuse_edit_log(run.absolute())
    return stored_options(run).map_paths(path_resolver(run))


def write_options(run: Path, options: FitOptions) -> None:
    """Write the ``config.yaml`` of a run, unless it already holds these options. Defaults are written as comments."""
    config = RunLayout(run).config()
    options = options.map_paths(lambda path: stored_path(path, run))
    chosen = options.model_dump(exclude_defaults=True)
    previous = read_yaml(config) if config.is_file() else {}
    if previous == chosen:
        return

    paragraphs = [_PREAMBLE]
    for name, schema in FitOptions.model_json_schema()["properties"].items():
        entry = yaml.safe_dump({name: getattr(options, name)}, allow_unicode=True, width=10_000)
        paragraphs.append(f"# {schema['description']}\n{entry if name in chosen else textwrap.indent(entry, '# ')}")
    write_bytes(config, "\n".join(paragraphs).encode())


def annotation_files(run: Path) -> list[Path]:
    """List the files that hold the labels, edits, regions and sheet of a run, so that no command overwrites them."""
    options = read_options(run)
    if options is None:
        return []
    layout = RunLayout(run)
    files: list[str | Path] = [options.labels, *options.more_labels, layout.regions(), layout.sheet()]
    files += filter(None, [options.sheet, options.regions, *map(path_resolver(run), LastFit.read(run).label_files)])
    files += layout.codings().glob("*.json")
    return [Path(file) for file in files if Path(file).is_file()]


def locate_backbone(backbone: str, weights: Path) -> str:
    """Return where a model's backbone is now. Its folder may have been moved together with the model's run."""
    if PureWindowsPath(backbone).anchor and not Path(backbone).exists():
        # The weights are either directly in the run, or in models/NUMBER/.
        for folder in weights.absolute().parents[:3]:
            options = read_options(folder)
            if options and options.backbone and Path(options.backbone).exists():
                return options.backbone
    return backbone


def run_plugins(run: Path) -> list[str]:
    """List the available plug-ins of a run. Raise ``UserError`` if the user has not named or approved one of them."""
    options = read_options(run)
    sources = options.available_plugins if options else []
    check_plugins(run, sources)
    return sources
