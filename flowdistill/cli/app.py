"""Assemble the Typer app. Workflow jobs bypass it: see ``pipeline_lib.orchestration.runner``."""

import os
from pathlib import Path
from typing import Annotated, Any

import typer

from flowdistill.cli import (
    analysis,
    common,
    distill,
    evaluate,
    fit,
    flow,
    listing,
    maintenance,
    models,
    predict,
    trust,
    workflow,
)
from pipeline_lib import __version__
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import require_posix
from pipeline_lib.utils.suggestions import forget_config

app = common.App(add_completion=False, no_args_is_help=True, context_settings={"help_option_names": ["-h", "--help"]})

_PANELS: dict[str, list[Any]] = {
    "Train on your own videos": [distill.distill, fit.fit, trust.trust],
    "Use a model": [predict.predict, evaluate.evaluate, predict.features, models.export],
    "Extract optical flow": [flow.flow],
    "Run the papers' experiments": [
        workflow.run,
        workflow.status,
        workflow.estimate,
        workflow.results,
        analysis.export_predictions,
        listing.app,
        maintenance.data,
    ],
    "Develop and analyze networks": [
        models.train,
        models.weights,
        analysis.visualize,
    ],
    "Check and clean up": [workflow.doctor, maintenance.gc, maintenance.verify, maintenance.provenance],
}
# These start or prepare Snakemake's jobs, which need bash and POSIX signals.
_WORKFLOW_COMMANDS = ("distill", "run", "status", "estimate", "doctor", "train")

for panel, commands in _PANELS.items():
    for command in commands:
        if isinstance(command, typer.Typer):
            app.add_typer(command, rich_help_panel=panel, no_args_is_help=True)
        else:
            # Everything after the target of `run` belongs to Snakemake.
            settings = {"allow_interspersed_args": command is not workflow.run}
            if command is distill.distill:
                settings |= {"allow_extra_args": True, "ignore_unknown_options": True}
            app.command(rich_help_panel=panel, context_settings=settings)(command)
app.command(hidden=True)(maintenance.schema)


@app.callback(invoke_without_command=True)
def _root(
    context: typer.Context,
    version: Annotated[bool, typer.Option("--version", "-V", help="Print versions and the device, and exit.")] = False,
) -> None:
    """Train, distill and evaluate action recognition models, starting from raw video.

    flowdistill distill clips -o d3d   run D3D's comparison on your dataset
    flowdistill fit clips -o run       train a classifier without a GPU
    flowdistill predict run new.mp4    use that model
    flowdistill run demo               run every stage on synthetic videos
    """
    if context.invoked_subcommand in _WORKFLOW_COMMANDS:
        require_posix(f"`flowdistill {context.invoked_subcommand}` is part of the training workflow, which")
        common.refuse_workflow_in_run()
    if context.invoked_subcommand != "trust":
        common.check_working_folder()
    if not version:
        return
    import platform
    from importlib import metadata

    import torch

    from pipeline_lib.utils.device import choose_device
    from pipeline_lib.video.ffmpeg import ffmpeg_executable, ffmpeg_version

    device = choose_device("auto", without_gpu="warn")
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else f"{os.cpu_count()} cores"
    print(f"flowdistill {__version__}")
    print(f"python {platform.python_version()}, torch {torch.__version__}, snakemake {metadata.version('snakemake')}")
    print(f"ffmpeg {ffmpeg_version()} ({ffmpeg_executable()})")
    print(f"device {device.type} ({name})")
    raise typer.Exit


def _hide_flag_types(command: Any) -> None:
    """Keep the help from showing ``<bool>`` after flags, which take no value."""
    for parameter in command.get_params(typer.Context(command, help_option_names=["-h", "--help"])):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for subcommand in getattr(command, "commands", {}).values():
        _hide_flag_types(subcommand)


def _repeat_configfile(words: list[str]) -> list[str]:
    """Rewrite Snakemake's ``--configfile a b`` as the repeated option that Typer takes.

    The list ends at the first word that is not a configuration file, so a target may still follow it.
    """
    repeated: list[str] = []
    for word in words:
        follows_file = repeated[-2:-1] == ["--configfile"] or "".join(repeated[-1:]).startswith("--configfile=")
        if follows_file and _is_configfile(word):
            repeated.append("--configfile")
        repeated.append(word)
    return repeated


def _is_configfile(word: str) -> bool:
    """Return whether an argument names a YAML file, or an existing JSON or plain file that is not a result."""
    path = Path(word)
    if word.startswith("-"):
        return False
    return path.suffix in (".yaml", ".yml") or (
        path.suffix in ("", ".json") and path.is_file() and not Layout.above(path)
    )


def run(words: list[str]) -> int:
    """Run a user command and return its exit status."""
    # Calling the app would swallow Ctrl-C, and a shell loop stops only if the process dies of the signal.
    root = typer.main.get_command(app)
    _hide_flag_types(root)
    try:
        with root.make_context("flowdistill", _repeat_configfile(words)) as context:
            return root.invoke(context) or 0
    except typer.Exit as stop:
        return stop.exit_code
    except typer.TyperException as error:
        if not error.format_message():  # A group without a command has printed its help.
            return error.exit_code
        path = getattr(getattr(error, "ctx", None), "command_path", "flowdistill")
        raise UserError(f"{error.format_message()} (see `{path} --help`)") from None
    finally:
        forget_config()
