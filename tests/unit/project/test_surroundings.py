"""Test that the tests see the same surroundings wherever they are started."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import surroundings
from surroundings import require

# Report what a command that a test starts would find.
PROBE = """
import json, os, subprocess, sys, surroundings
surroundings.isolate()
script = '''
import locale, os, shutil, signal, tempfile
from pipeline_lib.utils.gpu import visible_gpus
from rich.console import Console
import json
home = os.path.expanduser("~")
facts = {
    "colors": Console().is_terminal,
    "width": shutil.get_terminal_size().columns,
    "encoding": locale.getpreferredencoding(),
    "home": sorted(os.listdir(home + "/.config")),
    "temporary": " " in tempfile.gettempdir(),
    "umask": os.umask(0),
    "interrupt": str(signal.getsignal(signal.SIGINT)),
    "gpus": visible_gpus(),
    "others": sorted({"SLURM_JOB_ID", "WORLD_SIZE", "SNAKEMAKE_PROFILE", "NOT_YET_INVENTED"} & set(os.environ)),
}
del os.environ["CUDA_VISIBLE_DEVICES"]
print(json.dumps(facts | {"installed": visible_gpus()}))
'''
sys.exit(subprocess.call([sys.executable, "-c", script]))
"""


def probe(variables: dict[str, str], preparation: str = "true") -> dict:
    environment = {name: value for name, value in os.environ.items() if name != surroundings.USER_GPUS} | variables
    command = ["bash", "-c", f'{preparation}; exec "$@"', "bash", sys.executable, "-c", PROBE]
    return json.loads(subprocess.check_output(command, cwd=Path(surroundings.__file__).parent, env=environment))


def test_a_cluster_and_a_ci_service_look_like_any_other_machine(tmp_path: Path) -> None:
    (tmp_path / "home/.config/snakemake").mkdir(parents=True)
    (tmp_path / "my scratch").mkdir()
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho 0, GPU-a\n")
    (tmp_path / "nvidia-smi").chmod(0o755)

    variables = {"GITHUB_ACTIONS": "true", "FORCE_COLOR": "1", "COLUMNS": "31", "LC_ALL": "C", "PYTHONUTF8": "0"}
    variables |= {"HOME": str(tmp_path / "home"), "TMPDIR": str(tmp_path / "my scratch")}
    variables |= {"CUDA_VISIBLE_DEVICES": "0", "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    variables |= dict.fromkeys(("SLURM_JOB_ID", "WORLD_SIZE", "SNAKEMAKE_PROFILE", "NOT_YET_INVENTED"), "2")

    expected = probe({"HOME": str(tmp_path / "no home")})
    assert probe(variables, "umask 077; trap '' INT") == expected
    assert not any(expected[name] for name in ("colors", "home", "gpus", "installed", "others"))


def test_a_missing_program_skips_the_test_and_says_how_to_install_it(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(pytest.skip.Exception, match="apt install binutils"):
        require("nm")
