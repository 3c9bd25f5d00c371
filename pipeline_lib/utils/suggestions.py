"""Format the commands that reports and messages suggest, so that they can be pasted into a shell.

A command finds the user's experiments and results only if it repeats their ``--configfile`` and ``--set``. Each entry
point therefore stores these in an environment variable, which its jobs inherit, even on a cluster.
"""

import json
import os
import shlex
import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

EXCLUDE_FROM_FINGERPRINT = True

_VARIABLE = "FLOWDISTILL_CONFIG_OPTIONS"
_FOLDER_VARIABLE = "FLOWDISTILL_TARGET_FOLDER"
_PROGRAM_VARIABLE = "FLOWDISTILL_PROGRAM"


def _remembered() -> dict[str, Any]:
    return json.loads(os.environ[_VARIABLE]) if _VARIABLE in os.environ else {"folder": None, "options": []}


def _options(configfiles: Iterable[Path], settings: Iterable[str]) -> list[str]:
    options = []
    for path in configfiles:
        options += ["--configfile", str(path)]
    for setting in settings:
        # These answer one question, and must not also answer the next.
        if not setting.startswith(("after_code_edit=", "allow_data_loss=")):
            options += ["--set", setting]
    return options


def remember_program(script: Path) -> None:
    """Make suggestions name the ``flowdistill`` script by its path, unless the user's shell finds it by name."""
    if script.name != "flowdistill" or not script.is_file():
        return
    on_path = shutil.which("flowdistill")
    if on_path is None or not script.samefile(on_path):
        os.environ[_PROGRAM_VARIABLE] = str(script.absolute())


@contextmanager
def without_program_path() -> Iterator[None]:
    """Make suggestions say just ``flowdistill``, as those in a report must, because it is read on other machines."""
    program = os.environ.pop(_PROGRAM_VARIABLE, None)
    try:
        yield
    finally:
        if program is not None:
            os.environ[_PROGRAM_VARIABLE] = program


def remember_config(configfiles: Iterable[Path], settings: Iterable[str], folder: Path | None = None) -> None:
    """Set the configuration that the suggestions of this process and its children refer to.

    Args:
        configfiles: The values of ``--configfile``.
        settings: The ``KEY=VALUE`` overrides.
        folder: The workflow's working folder, if it is not the user's. The files must then have absolute paths.
    """
    options = _options(configfiles, settings)
    os.environ[_VARIABLE] = json.dumps({"folder": folder and str(folder), "options": options})


def remember_output(root: Path) -> None:
    """Override the output folder of the remembered configuration."""
    config = _remembered()
    setting = f"output={root}"
    if setting not in config["options"]:
        config["options"] += ["--set", setting]
    os.environ[_VARIABLE] = json.dumps(config)


def remember_folder(target: str, folder: Path, configfiles: Iterable[Path], settings: Iterable[str]) -> None:
    """Make suggestions name a target by the folder of ``flowdistill distill``, which also holds its configuration.

    Args:
        target: The name that the folder replaces.
        folder: The folder, as the user has named it.
        configfiles: The files that the user has added to the folder's configuration.
        settings: The ``KEY=VALUE`` overrides that the user has added.
    """
    options = _options(configfiles, settings)
    os.environ[_FOLDER_VARIABLE] = json.dumps({"target": target, "folder": str(folder), "options": options})


def suggested_folder() -> Path | None:
    """Return the folder of ``remember_folder``, if there is one."""
    return Path(json.loads(os.environ[_FOLDER_VARIABLE])["folder"]) if _FOLDER_VARIABLE in os.environ else None


def forget_config() -> None:
    """Undo ``remember_config`` and ``remember_folder``."""
    os.environ.pop(_VARIABLE, None)
    os.environ.pop(_FOLDER_VARIABLE, None)


def suggest(*words: str | Path, with_config: bool = True) -> str:
    """Return a quoted ``flowdistill`` command that runs in the workflow's working folder.

    Args:
        *words: The command and its arguments.
        with_config: Whether the command reads the configuration, and so takes ``--configfile`` and ``--set``.
    """
    config = _remembered()
    if _FOLDER_VARIABLE in os.environ:
        # The folder's configuration does not depend on the working folder, so the command can stay in the user's.
        config["folder"] = None
        named = json.loads(os.environ[_FOLDER_VARIABLE])
        if named["target"] in words:
            words = tuple(named["folder"] if word == named["target"] else word for word in words)
            config["options"] = named["options"]
    program = os.environ.get(_PROGRAM_VARIABLE, "flowdistill")
    command = shlex.join([program, *map(str, words), *(config["options"] if with_config else [])])
    return f"cd {shlex.quote(config['folder'])} && {command}" if config["folder"] else command
