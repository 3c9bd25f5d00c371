"""Define the options and helpers that several commands share."""

import inspect
import json
import logging
import os
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, chdir, nullcontext, suppress
from dataclasses import dataclass, fields, is_dataclass
from functools import cached_property, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from typer import Argument, Option, Typer

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.utils import cpu
from pipeline_lib.utils.caches import PACKAGE
from pipeline_lib.utils.errors import UserError, nearest
from pipeline_lib.utils.platforms import check_not_in_use, check_path_length
from pipeline_lib.utils.suggestions import remember_config, remember_output

if TYPE_CHECKING:
    from flowdistill.inference.predictor import Predictor
    from pipeline_lib.orchestration.plan import Plan
    from pipeline_lib.planning.replicate import Replicate

logger = logging.getLogger(__name__)


def output_option(text: str) -> Any:
    """Declare ``--output`` with a command's own help text."""
    return Option("--output", "-o", help=text)


def _config_option(name: str, text: str, metavar: str) -> Any:
    return Option(name, help=text, metavar=metavar, rich_help_panel="Configuration")


Project = Annotated[Path | None, _config_option("--project", "The folder that contains config.yaml.", "FOLDER")]
ConfigFiles = Annotated[
    list[Path] | None, _config_option("--configfile", "Read settings from one or more files.", "FILE")
]
Settings = Annotated[list[str] | None, _config_option("--set", "Override one setting. Can be repeated.", "KEY=VALUE")]
OtherRoot = Annotated[
    Path | None, _config_option("--root", "Use this output folder instead of the configured one.", "FOLDER")
]

Target = Annotated[
    str, Argument(help="A target, a folder of `distill`, a paper table, an experiment, or `report` for `select`.")
]
Model = Annotated[
    str,
    Argument(
        help="An output folder of `distill`, `fit` or `export`, a model in one such as d3d/baseline, an experiment, a "
        "weights file, or a name from `weights list`."
    ),
]
Protocol = Annotated[str | None, Option(help="Evaluation protocol.", show_default="the experiment's")]

VideoFolder = Annotated[
    Path | None, Option(metavar="FOLDER", help="The folder of a table's videos.", show_default="the table's")
]
Classes = Annotated[
    list[str] | None, Option(metavar="NAME[=CLASS],…", help="Select and rename labels or columns. * keeps all others.")
]
Columns = Annotated[
    list[str] | None,
    Option(metavar="ROLE=NAME,…", help="The names of your columns, as in start=tmin,end=tmax,group=site."),
]

Root = Annotated[Path, Option(help="The output folder of the workflow.")]
Plugins = Annotated[list[Path] | None, Option("--plugin", help="A plug-in that defines the model. Can be repeated.")]
Backbone = Annotated[Path | None, Option(help="Where to find the backbone of a model from `fit`, if you moved it.")]
Device = Annotated[Literal["auto", "cpu", "cuda"], Option(help="Device to run on.")]
Cores = Annotated[int | None, Option(min=1, help="The number of CPU cores to use.", show_default="all")]
AsJson = Annotated[bool, Option("--json", help="Print JSON instead of text.")]
DEFAULT_ROOT = Path("output")
STDIN = "-"


class App(Typer):
    """A Typer app whose commands take a dataclass parameter as a group of options, one per field."""

    def command(self, *args: Any, **kwargs: Any) -> Callable[[Callable[..., Any]], Any]:
        """Register a command, with each of its dataclass parameters replaced by the fields."""
        register = super().command(*args, **kwargs)
        return lambda function: register(_flatten_groups(function))


def _flatten_groups(function: Callable[..., Any]) -> Callable[..., Any]:
    groups = {}
    parameters: list[inspect.Parameter] = []
    for name, parameter in inspect.signature(function).parameters.items():
        if isinstance(parameter.annotation, type) and is_dataclass(parameter.annotation):
            groups[name] = parameter.annotation
            parameters += inspect.signature(parameter.annotation).parameters.values()
        else:
            parameters.append(parameter.replace(kind=parameter.KEYWORD_ONLY))

    @wraps(function)
    def command(**options: Any) -> Any:
        for name, group in groups.items():
            options[name] = group(**{field.name: options.pop(field.name) for field in fields(group)})
        return function(**options)

    command.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    command.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return command


def _remember_options(project: Path | None, configfiles: Sequence[Path], settings: Sequence[str]) -> None:
    """Make the commands that messages suggest select the same configuration."""
    if project is None:
        remember_config(configfiles, settings)
    else:
        remember_config([path.absolute() for path in configfiles], settings, project.absolute())


@dataclass(kw_only=True)
class ConfigOptions:
    """Options that select the configuration."""

    project: Project = None
    configfiles: ConfigFiles = None
    settings: Settings = None

    @cached_property
    def plan(self) -> "Plan":
        """The plan of this configuration."""
        from pipeline_lib.orchestration.plan import load_plan

        if self.project is None:
            refuse_workflow_in_run()
        _remember_options(self.project, self.configfiles or (), self.settings or ())
        return load_plan(self.project, self.configfiles or (), settings=self.settings or ())

    def resolve(self, name: str) -> str:
        """Return the workflow's name for a target. If it is a folder of ``distill``, select its configuration too."""
        from flowdistill.runs.distill_folder import DistillFolder

        folder = DistillFolder.find(name)
        if folder is None:
            return name
        reject_options("a folder of `distill`", project=self.project, root=getattr(self, "root", None))
        folder.remember(self.configfiles or (), self.settings or ())
        self.plan = folder.plan(self.configfiles or (), self.settings or ())
        return folder.target()


@dataclass(kw_only=True)
class ResultOptions(ConfigOptions):
    """Options that select the configuration and its results."""

    root: OtherRoot = None

    @property
    def layout(self) -> Layout:
        """The layout of ``--root``, or else of the configured output root.

        A relative output path is resolved against the folder where Snakemake ran. That is normally the project folder,
        but can be the current folder if Snakemake was given ``--directory``.
        """
        from pipeline_lib.orchestration.load_config import CONFIGURATION_FILE

        configured = self.plan.layout.root
        if self.project is not None and (not configured.is_dir() or CONFIGURATION_FILE.exists()):
            configured = self.project / configured
        root = self.root or configured
        if self.root or self.project:
            remember_output(root.absolute())
        return Layout(root)

    @property
    def plan_of_results(self) -> "Plan":
        """The plan of this configuration, with ``layout`` as its output root."""
        return self.plan.in_layout(self.layout)


@dataclass(kw_only=True)
class ReplicateOptions(ResultOptions):
    """Options of a command that runs one stage for one replicate."""

    experiment: Annotated[str, Argument(help="An experiment, or a model of `distill`, such as d3d/baseline.")]
    split: Annotated[int | None, Option(help="Dataset split.", show_default="the experiment's first")] = None
    seed: Annotated[int | None, Option(help="Seed of the run.", show_default="the experiment's first")] = None
    output: Annotated[Path | None, output_option("Where to write, instead of the run's folder.")] = None
    num_workers: Annotated[int | None, Option(min=0, help="Data loader processes. Does not affect the result.")] = None

    def __post_init__(self) -> None:
        from flowdistill.runs.distill_folder import DistillFolder

        folder = DistillFolder.find(self.experiment)
        if folder is not None:
            reject_options("a folder of `distill`", project=self.project, root=self.root)
            folder.approved_plugins()
            folder.check_single_network()
            self.experiment = folder.experiment()
            with suppress(UserError):
                # The model need not have been trained yet.
                folder.warn_if_stale(self.split, self.seed)
            self.configfiles = [folder.config_file, *(self.configfiles or ())]
            self.root = folder.layout.root

    @property
    def replicate(self) -> "Replicate":
        """The selected replicate."""
        return self.plan.replicate(self.experiment, self.split, self.seed)

    def protocol(self, name: str | None) -> str:
        """Validate ``--protocol``, which defaults to the experiment's first."""
        valid = self.plan.configuration.protocols
        name = name or next(iter(self.replicate.trained.protocols), None)
        if name is None or name not in valid:
            problem = f"There is no protocol `{name}`" if name else f"{self.experiment} lists no protocols"
            raise UserError(f"{problem}. Pass --protocol NAME. {nearest(name or '', valid)}")
        return name


@dataclass(kw_only=True)
class WeightsOptions:
    """Options that locate a trained experiment's weights."""

    root: Annotated[Path | None, Option(help="The output folder of the workflow.", show_default="output")] = None
    split: Annotated[int | None, Option(help="Which split or fold of the model to load.", show_default="1")] = None
    seed: Annotated[int | None, Option(help="Which seed of the model to load.", show_default="0")] = None


@dataclass(kw_only=True)
class ModelOptions(WeightsOptions):
    """Options that load a model for inference."""

    device: Device = "auto"
    plugins: Plugins = None
    cores: Cores = None
    backbone: Backbone = None

    def check_names(self, models: Sequence[str]) -> None:
        """Raise ``UserError`` if a video has been given as a model, or if none of the models depends on ``--root``."""
        from pipeline_lib.datasets.matching import VIDEO_SUFFIXES

        if Path(models[0]).suffix.lower() in VIDEO_SUFFIXES:
            raise UserError(f"{models[0]} is a video. Name the model first, and then the videos.")
        if self.root and all(Path(name).exists() for name in models):
            # An experiment takes precedence over a folder of the same name.
            reject_options(models[0], root=not Layout(self.root).evaluated(Path(models[0]).name, 1, 0))

    def load(self, name: str) -> "Predictor":
        """Load a model; see ``flowdistill.load_model``."""
        from flowdistill.inference.load import load_model

        return load_model(
            name,
            self.root,
            split=self.split,
            seed=self.seed,
            device=self.device,
            num_threads=self.cores or cpu.cores(),
            plugins=self.plugins or (),
            backbone=self.backbone,
        )

    def load_for_features(self, name: str) -> "Predictor":
        """Load a model as ``load`` does, or a bare backbone from the Hugging Face Hub or from a folder."""
        from flowdistill.runs.model_names import is_hub_model

        # A name in one of the user's folders is more likely to be a misspelled run than the name of a Hub model.
        is_missing_file = Path(name).parent.is_dir() and not Path(name).exists()
        if is_missing_file or not is_hub_model(name):
            return self.load(name)
        from flowdistill.inference.backbone import load_backbone

        selection = {"root": self.root, "split": self.split, "seed": self.seed is not None}
        reject_options(f"the backbone {name}", **selection, backbone=self.backbone, plugin=self.plugins)
        return load_backbone(name, self.device, self.cores or cpu.cores())


def _is_run_or_export(folder: Path) -> bool:
    from flowdistill.runs.layout import FUSION, is_run

    if is_run(folder):
        return True
    # Most commands can return here, before the slower import.
    if not (folder / FUSION).exists():
        return False
    from flowdistill.runs.spec import find_model

    with suppress(UserError):
        return find_model(folder / FUSION) is not None
    return False


def check_working_folder() -> None:
    """Keep the working folder, which may have come from somebody else, from taking control of a command."""
    # Matplotlib and Numba read their settings from the working folder, and those settings can name code to run.
    if Path("matplotlibrc").exists():
        if "MATPLOTLIBRC" not in os.environ:
            logger.warning("./matplotlibrc is ignored. To use it, set the variable MATPLOTLIBRC to its absolute path.")
        with chdir(PACKAGE):
            import matplotlib  # noqa: F401

    if _is_run_or_export(Path()):
        from flowdistill.runs.trust import check_links

        check_links(Path())
        if Path(".numba_config.yaml").exists():
            raise UserError("./.numba_config.yaml could run code. Delete it, or run the command from another folder.")


def refuse_workflow_in_run() -> None:
    """Raise ``UserError`` if the working folder is a run or an export, which must not serve as a workflow's project."""
    if _is_run_or_export(Path()):
        raise UserError(
            f"This command reads the workflow's configuration and code from the working folder, but {Path.cwd()} is an "
            "output of `fit` or `export`. Run the command from another folder."
        )


def waiting(text: str) -> AbstractContextManager[object]:
    """Show a spinner during work that has no progress to report, if standard error is a terminal."""
    if not sys.stderr.isatty():
        return nullcontext()
    from rich.console import Console

    return Console(stderr=True).status(f"{text}…")


def print_json(value: Any) -> None:
    """Print indented JSON."""
    print(json.dumps(value, indent=1, ensure_ascii=False))


def parse_clips(text: str) -> int | Literal["all_frames"]:
    """Parse the value of ``--clips``."""
    if text == "all_frames":
        return "all_frames"
    if not (text.isdecimal() and int(text) > 0):
        raise UserError(f"--clips {text}: expected a positive integer or all_frames.")
    return int(text)


def parse_classes(options: list[str] | None) -> list[str] | None:
    """Parse the values of ``--classes``."""
    return [name.strip() for option in options or () for name in option.split(",") if name.strip()] or None


def parse_columns(options: list[str] | None) -> dict[str, str] | None:
    """Parse the values of ``--columns`` into the column of each role."""
    columns = {}
    for option in options or ():
        for pair in option.split(","):
            role, separator, name = pair.partition("=")
            if not separator:
                raise UserError(f"--columns: write `{pair}` as ROLE=NAME, as in group=site.")
            columns[role.strip()] = name.strip()
    return columns or None


def parse_parameters(text: str) -> dict[str, Any]:
    """Parse the value of ``--parameters``."""
    try:
        parameters = json.loads(text)
    except ValueError as error:
        raise UserError(f"--parameters is not JSON: {error}") from error
    if not isinstance(parameters, dict):
        raise UserError('--parameters must be a JSON object, such as {"iterations": 30}.')
    return parameters


def check_motion(option: str, method: str, frame_offset: int) -> None:
    """Raise ``UserError`` unless a motion method can be computed from frames.

    Args:
        option: The flag that named the method.
        method: Its value.
        frame_offset: The value of ``--frame-offset``.
    """
    from pipeline_lib.config.motions import METHODS

    valid = [name for name, entry in METHODS.items() if not entry.reads_files]
    if method not in valid:
        raise UserError(f"{option} {method}: expected one of {', '.join(valid)}.")
    if frame_offset == 0:
        raise UserError("--frame-offset must not be 0.")


def reject_options(mode: str, **options: object) -> None:
    """Raise ``UserError`` if any of ``options`` was given, because they have no effect in ``mode``."""
    for name, value in options.items():
        if value:
            raise UserError(f"--{name.replace('_', '-')} does not apply to {mode}.")


def confirm(question: str) -> bool:
    """Ask a yes-or-no question in the terminal. Without a terminal, the answer is no."""
    if sys.stdin is None or not sys.stdin.isatty():
        return False
    try:
        return input(f"{question} [y/N] ").strip().lower() in ("y", "yes")
    # Windows counts the null device as a terminal.
    except EOFError:
        print()
        return False


def check_output(output: Path, suffixes: Sequence[str] = (), inputs: Iterable[Path] = ()) -> None:
    """Raise ``UserError`` unless a command can write its output.

    Args:
        output: The path to write. Its folder need not exist.
        suffixes: The allowed suffixes, with their dot. If empty, any is allowed.
        inputs: Files that must not be overwritten.
    """
    from flowdistill.runs.trust import check_links

    folder = next(parent for parent in output.absolute().parents if parent.exists())
    if not folder.is_dir() or not os.access(folder, os.W_OK):
        raise UserError(f"Cannot write {output}: {folder} is not a writable folder. Choose a different --output.")
    if output.exists() and any(path.exists() and output.samefile(path) for path in inputs):
        raise UserError(f"{output} is an input and would be overwritten. Choose a different --output.")
    if suffixes and (output.suffix not in suffixes or output.is_dir()):
        raise UserError(f"--output {output}: expected a file, and its name must end in {' or '.join(suffixes)}.")
    # Partial results are kept in a hidden folder next to the output.
    check_links(output.parent, [".*.part"])
    check_path_length(output, reserve=50)
    check_not_in_use(output)


def plan_experiment(
    name: str, project: Path | None, configfiles: Sequence[Path], settings: Sequence[str]
) -> tuple["Plan", str]:
    """Load the plan with the values of ``--set``, and return it with the name of the experiment to train.

    Settings such as ``recipe.steps`` are relative to the experiment. They are applied to a copy of it, so that they do
    not affect experiments that are initialized from the original.

    Args:
        name: The experiment.
        project: The folder of config.yaml, or None to search for it.
        configfiles: Config overlays.
        settings: The values of ``--set``, each as ``KEY=VALUE``.
    """
    from pipeline_lib.orchestration.load_config import SET, split_settings
    from pipeline_lib.orchestration.plan import load_plan

    copy = f"{name}_trial"
    top_level, qualified = split_settings(settings, copy)
    _remember_options(project, configfiles, top_level)
    plan = load_plan(project, configfiles, settings=top_level)
    replicate = plan.replicate(name)
    plan.datasets_behind(name)
    if not qualified:
        return plan, name

    values = plan.configuration.experiments[name].model_dump(mode="json", exclude_unset=True)
    # A key of the default objective is valid only together with that objective's name.
    values.setdefault("objective", {"name": replicate.trained.objective.name})
    try:
        return load_plan(project, configfiles, {"experiments": {copy: values}}, [*top_level, *qualified]), copy
    except UserError as error:
        # Report keys as the user typed them.
        message = str(error).replace(f"experiments.{copy}.overrides.", "recipe.")
        raise UserError(message.replace(f"experiments.{copy}.", "").replace(f"{SET}: ", f"{SET} ")) from None
