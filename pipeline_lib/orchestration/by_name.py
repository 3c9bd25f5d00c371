"""A run by its name, with changes for this once: ``--experiment d3d_demo --set recipe.steps=20``."""

import argparse
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.gpu import cores

if TYPE_CHECKING:
    from pipeline_lib.config.job_specs import EvaluationSpec
    from pipeline_lib.inference.predictor import Predictor
    from pipeline_lib.orchestration.plan import Plan
    from pipeline_lib.orchestration.run import Run

SET_HELP = "change values for this once: experiments.d3d_demo.objective.weight=10, select=[d3d_demo], …"


def add_configuration_arguments(parser: argparse.ArgumentParser, set_help: str = SET_HELP) -> None:
    """The options that say which configuration is read: its folder, overlays, and single values."""
    parser.add_argument("--project", type=Path, help="folder of config.yaml (default: this one, if it is a clone)")
    parser.add_argument(
        "--configfile", type=Path, nargs="+", default=[], action="extend", help="overlays, as given to snakemake"
    )
    parser.add_argument("--set", nargs="+", action="extend", default=[], metavar="KEY=VALUE", help=set_help)


def plan_of(options: argparse.Namespace) -> "Plan":
    """The plan of the configuration that the options of ``add_configuration_arguments`` name.

    Raises:
        UserError: the configuration is not valid, or a setting is wrong.
    """
    # Imported here: `--help` of all commands reads this module and needs no configuration.
    from pipeline_lib.orchestration.plan import load_plan

    return load_plan(options.project, options.configfile, settings=options.set)


def output_root(options: argparse.Namespace, plan: "Plan") -> Layout:
    """The output root that ``--root`` names, or else the configuration.

    A relative one is in the folder where Snakemake worked: the project's, or this one (``snakemake --directory``).
    """
    from pipeline_lib.config.load import CONFIGURATION_FILE

    root = plan.layout.root
    has_own_run = options.project is None or (root.is_dir() and not CONFIGURATION_FILE.exists())
    return Layout(options.root or (root if has_own_run else options.project / root))


def add_run_arguments(parser: argparse.ArgumentParser, specification: str, set_help: str = SET_HELP) -> None:
    """The options that say which run: a name and its configuration, or all of it as JSON, as the rules give it."""
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("--experiment", metavar="NAME", help="an experiment of the configuration")
    which.add_argument("--specification", metavar="JSON", help=f"{specification} as JSON: what the rules give")
    parser.add_argument("--split", type=int, help="with --experiment (default: its first)")
    parser.add_argument("--seed", type=int, help="with --experiment (default: its first)")
    add_configuration_arguments(parser, set_help)
    parser.add_argument(
        "--root",
        type=Path,
        help="output root with manifests, shards and weights (default: the configuration's; needed by --specification)",
    )
    parser.add_argument("--loader-workers", type=int, default=None, help="decoding processes; the result is the same")


def add_network_arguments(parser: argparse.ArgumentParser) -> None:
    """The options that say where the trained networks lie that see a video, and on what they run."""
    parser.add_argument("--root", type=Path, default=Path("output"), help="output root (default: output)")
    parser.add_argument("--split", type=int, default=1, help="split of the runs (default: 1)")
    parser.add_argument("--seed", type=int, default=0, help="seed of the runs (default: 0)")
    parser.add_argument("--device", choices=("auto", "cpu", "cuda"), default="auto", help="(default: auto)")
    parser.add_argument("--plugin", action="append", default=[], metavar="FILE", help="plug-in that defines the model")
    parser.add_argument("--threads", type=int, default=cores(), help="CPU threads (default: all)")


def load_named(options: argparse.Namespace, name: str) -> "Predictor":
    """A network by its name, as the options of ``add_network_arguments`` say; see ``pipeline_lib.load_model``."""
    # Imported here, because torch takes seconds.
    from pipeline_lib.inference.load import load_model

    return load_model(
        name,
        options.root,
        split=options.split,
        seed=options.seed,
        device=options.device,
        num_threads=max(1, options.threads),
        plugins=options.plugin,
    )


def add_picture_arguments(parser: argparse.ArgumentParser) -> None:
    """The options of a command that draws what networks see in a video; ``check_picture`` checks them."""
    parser.add_argument("video", type=Path, help="video file")
    parser.add_argument("--out", type=Path, required=True, help="picture (.png, .svg) or film (.mp4) to write")
    parser.add_argument("--moments", type=int, default=6, help="columns of a picture (default: 6)")
    add_network_arguments(parser)


def check_picture(options: argparse.Namespace) -> None:
    """Refuse values of ``add_picture_arguments`` before a network is loaded.

    Raises:
        UserError: the file is neither a picture nor a film, it is the video, or the picture would have no column.
    """
    keep_inputs([options.out], [options.video])
    if options.out.suffix.lower() not in (".png", ".svg", ".mp4"):
        raise UserError(f"--out {options.out}: give a .png or .svg (a picture) or an .mp4 (a film).")
    if options.moments < 1:
        raise UserError(f"--moments {options.moments}: give at least 1.")


def keep_inputs(written: Iterable[Path], read: Iterable[Path]) -> None:
    """Refuse to write over a file that is read: the result would take the place of what cannot be made again.

    Raises:
        UserError: one of ``written`` is one of ``read``.
    """
    sources = [path for path in read if path.exists()]
    for path in written:
        if path.exists() and any(path.samefile(source) for source in sources):
            raise UserError(f"{path} is read here, and would be replaced by the result. Name another file: --out …")


def own_settings(settings: Sequence[str], name: str) -> tuple[list[str], list[str]]:
    """Settings of the whole configuration, and those of one experiment under its full key.

    Args:
        settings: ``KEY=VALUE``. ``experiments.…``, ``datasets.…`` and so on are keys of the configuration, others are
            the experiment's own (``objective.weight``, ``init_from``), of which ``recipe.KEY`` is a key of its recipe.
        name: of the experiment.

    Raises:
        UserError: a setting is no ``KEY=VALUE``.
    """
    from pipeline_lib.config.experiments import Experiment
    from pipeline_lib.config.overrides import split
    from pipeline_lib.config.root import Config

    of_all = set(Config.model_fields) - set(Experiment.model_fields)
    whole, own = [], []
    for setting in settings:
        names, text = split(setting)
        if names[0] in of_all:
            whole.append(setting)
            continue
        if names[0] == "recipe" and len(names) > 1:
            names = ("overrides", *names[1:])
        own.append(f"experiments.{name}.{'.'.join(names)}={text}")
    return whole, own


def named_run(options: argparse.Namespace, settings: Sequence[str] = ()) -> tuple["Run", Layout]:
    """The run that the options of ``add_run_arguments`` name, and the layout of its output root.

    Args:
        options: with ``experiment``.
        settings: of ``--set``, among them the experiment's own keys.

    Raises:
        UserError: the configuration is not valid, there is no such run, or a setting is wrong.
    """
    # Imported here: `--help` of all commands reads this module and needs no configuration.
    from pipeline_lib.config.overrides import SET
    from pipeline_lib.orchestration.plan import load_plan

    name = options.experiment
    trial = f"{name}_trial"
    whole, own = own_settings(settings, trial)
    plan = load_plan(options.project, options.configfile, settings=whole)
    plan.run(name)
    plan.datasets_behind(name)
    if own:
        # An experiment of its own, because others may start from the one that is there, whose network it changes.
        values = plan.configuration.experiments[name].model_dump(mode="json", exclude_unset=True)
        # The default objective is written nowhere, and a key of it means nothing without its name.
        values.setdefault("objective", {"name": plan.run(name).trained.objective.name})
        try:
            plan = load_plan(options.project, options.configfile, {"experiments": {trial: values}}, [*whole, *own])
        except UserError as error:
            # The rest of the configuration is valid: what is wrong now was set.
            message = str(error).replace(f"experiments.{trial}.overrides.", "recipe.")
            message = message.replace(f"experiments.{trial}.", "").replace(f"{SET}: ", f"{SET} ")
            raise UserError(message) from None
        name = trial
    return plan.run(name, options.split, options.seed), output_root(options, plan)


def named_protocol(options: argparse.Namespace, own: str = "protocols") -> tuple["Run", str, Layout]:
    """The run that the options of ``add_run_arguments`` name, the protocol, and the layout of the output root.

    Args:
        options: with ``experiment`` and ``protocol``.
        own: the experiment's key that names its protocol, where none is asked for.

    Raises:
        UserError: the run cannot be found, or there is no such protocol.
    """
    from pipeline_lib.config.errors import nearest

    plan = plan_of(options)
    run = plan.run(options.experiment, options.split, options.seed)
    valid = run.configuration.protocols
    named = getattr(run.trained, own)
    protocol = options.protocol or (named if isinstance(named, str) else next(iter(named or ()), None))
    if protocol not in valid:
        asked = f"There is no protocol `{protocol}`" if protocol else f"experiments.{run.experiment}.{own} names none"
        raise UserError(f"{asked}: --protocol NAME. {nearest(protocol or '', valid)}")
    return run, protocol, output_root(options, plan)


def named_evaluation(options: argparse.Namespace, own: str = "protocols") -> tuple["EvaluationSpec", Layout]:
    """What ``evaluate`` and ``retrieve`` get, by name or as JSON, and the layout of the output root.

    Args:
        options: of ``add_run_arguments``, and ``protocol``.
        own: the experiment's key that names its protocol, where none is asked for.

    Raises:
        UserError: the run cannot be found, or there is no such protocol.
    """
    from pipeline_lib.config.job_specs import EvaluationSpec

    if options.specification is not None:
        if options.root is None:
            raise UserError("--specification needs --root.")
        return EvaluationSpec.model_validate_json(options.specification), Layout(options.root)
    run, protocol, layout = named_protocol(options, own)
    return run.evaluation(protocol), layout
