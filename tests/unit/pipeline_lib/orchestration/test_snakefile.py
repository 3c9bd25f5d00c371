"""Test the workflow as Snakemake users run it: without a target, with conda, and through the public API only."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import forkserver
import pytest
from small_project import copy_sources


def snakemake(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [forkserver.python(), "-m", "snakemake", "--cores", "1", *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def planned(folder: Path, *arguments: str) -> str:
    """Return the output of a dry run in a folder."""
    outcome = snakemake(folder, "--quiet", "rules", "--dry-run", *arguments)
    assert outcome.returncode == 0, outcome.stderr
    return outcome.stdout


@pytest.mark.slow
def test_the_default_target_is_the_demo(repository: Path, tmp_path: Path) -> None:
    text = planned(tmp_path, "--snakefile", str(repository / "Snakefile"))
    assert "\nwrite_report " in text and "\ndistill " in text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["output/experiments/d3d_k400/1-0/weights.safetensors"], "datasets.kinetics400"),
        (["output/experiments/d3d_k40/1-0/weights.safetensors"], "Did you mean `d3d_k400`"),
        (["--forcerun", "d3d_k400"], "datasets.kinetics400"),
        (["demo", "--forcerun", "extract_frame"], "Did you mean `extract_frames`?"),
        (["--profile", "mine"], "d3d_k400 needs a built-in experiment"),
    ],
)
def test_a_paper_experiment_is_loaded_or_gives_a_helpful_error(
    repository: Path, tmp_path: Path, arguments: list[str], message: str
) -> None:
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "config.yaml").write_text("forcerun: [d3d_k400]")
    outcome = snakemake(tmp_path, "--dry-run", "--snakefile", str(repository / "Snakefile"), *arguments)
    assert outcome.returncode and message in outcome.stderr and "Traceback" not in outcome.stderr, outcome.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (["--configfile", "a.yaml", "--configfile=a.yaml"], "--configfile"),
        (["--config", "output=mine", "-C", "debug_scale=0.1"], "--config "),
        (["--configfile", "a.yaml"], "output"),
    ],
)
def test_arguments_that_snakemake_would_drop_or_misread_give_a_clear_error(
    repository: Path, tmp_path: Path, arguments: list[str], named: str
) -> None:
    (tmp_path / "a.yaml").write_text('output: "two\\nlines"')
    outcome = snakemake(tmp_path, "--dry-run", "--snakefile", str(repository / "Snakefile"), *arguments)
    assert outcome.returncode and f"error: {named}" in outcome.stderr and "Traceback" not in outcome.stderr


@pytest.mark.slow
def test_an_error_after_the_start_is_the_last_thing_printed(repository: Path, tmp_path: Path) -> None:
    settings = {"model": {"name": "torchvision/mc3_18"}, "init_from": "torchvision/mc3_18", "recipe": "demo_rgb"}
    experiment = {"stage": "train_baseline", "dataset": "synthetic", "frame_format": "short64_native", **settings}
    (tmp_path / "a.json").write_text(json.dumps({"experiments": {"rgb": experiment | {"description": "RGB"}}}))
    offline = {"https_proxy": "http://127.0.0.1:9", "TORCH_HOME": str(tmp_path), "XDG_CACHE_HOME": str(tmp_path)}
    # The fork server would not show what happens while the interpreter shuts down.
    command = [
        sys.executable,
        "-m",
        "snakemake",
        "-c1",
        "rgb",
        "-s",
        repository / "Snakefile",
        "--configfile",
        "a.json",
    ]
    outcome = subprocess.run(command, cwd=tmp_path, env=os.environ | offline, capture_output=True, text=True)
    assert outcome.returncode and "mc3_18" in outcome.stderr.partition("\nerror: ")[2], outcome.stderr
    assert "Traceback" not in outcome.stderr and not outcome.stdout


@pytest.mark.slow
@pytest.mark.parametrize("name", ["-a b'c\"d$e:f[g]*(h)é%s#&;\\x,+?", "{a}"])
def test_any_folder_name_works_or_gives_a_clear_error(repository: Path, tmp_path: Path, name: str) -> None:
    for part in ("rules", "profiles", "workflow", "envs", "pipeline_lib"):
        shutil.copytree(repository / part, tmp_path / name / part)
    for part in ("Snakefile", "bootstrap.smk", "config.yaml"):
        shutil.copy(repository / part, tmp_path / name)
    config = {"output": f"{name}-out", "datasets": {"synthetic": {"synthetic": {"num_train": 8, "num_validation": 8}}}}
    (tmp_path / "a.json").write_text(json.dumps(config))
    summary = f"{name}-out/manifests/synthetic/summary.json"
    outcome = snakemake(tmp_path, "-s", str(tmp_path / name / "Snakefile"), "--configfile", "a.json", "--", summary)
    assert "Traceback" not in outcome.stderr
    assert "error: project" in outcome.stderr if "{" in name else (tmp_path / summary).is_file(), outcome.stderr


@pytest.mark.parametrize(
    "pattern",
    [
        r"(?<![\w.])workflow\.(?!cores\b)\w",
        r"\butime\b",
        r"(?<![\w`])\.snakemake\b",
        r"\bimport snakemake\b|\bfrom snakemake\b(?!\.(utils|exceptions) )",
    ],
    ids=["workflow attribute", "file times", "metadata folder", "import"],
)
def test_only_the_public_api_of_snakemake_is_used(repository: Path, pattern: str) -> None:
    paths = [
        repository / "Snakefile",
        repository / "bootstrap.smk",
        *repository.glob("rules/*.smk"),
        *repository.glob("pipeline_lib/**/*.py"),
    ]
    matches = [
        f"{path}:{number}: {line}"
        for path in paths
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if re.search(pattern, line) and not line.lstrip().startswith("#")
    ]
    assert not matches


# This fake conda answers Snakemake's calls. The environment's Python prints where it would look for the library.
CONDA = """#!/bin/bash
case "$1 $2" in
"--version "*) echo "conda 25.1.0";;
"info --json") echo '{"conda_prefix": "FOLDER", "platform": "linux-64"}';;
"config --get") echo '{"get": {"channel_priority": "strict"}}';;
"env create")
    while [ "$1" != --prefix ]; do shift; done
    mkdir -p "$2/bin"
    printf '#!/bin/bash\necho "$PYTHONPATH" > FOLDER/found; exit 1' > "$2/bin/python"
    chmod +x "$2/bin/python";;
esac
"""


@pytest.mark.slow
def test_jobs_in_conda_environments_find_the_library_from_any_folder(
    repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "activate").write_text('export PATH="$1/bin:$PATH"')
    (programs / "conda").write_text(CONDA.replace("FOLDER", str(tmp_path)))
    (programs / "conda").chmod(0o755)
    monkeypatch.setenv("PATH", f"{programs}:{os.environ['PATH']}")
    snakefile = str(repository / "Snakefile")
    snakemake(tmp_path, "--sdm", "conda", "--snakefile", snakefile, "--", "output/media/synthetic/train.csv")
    library = Path((tmp_path / "found").read_text().strip().split(os.pathsep)[0])
    assert (library / "pipeline_lib/__main__.py").read_bytes() == (repository / "pipeline_lib/__main__.py").read_bytes()


WRAPPER = """
include: "Snakefile"

rule save_environment:
    output: "environment"
    shell: "env -0 > {output}"
"""
# The public names of `flowdistill` are imported lazily, in this case inside the job.
READER = """
import sys
from pathlib import Path
import flowdistill

@flowdistill.register_dataset("mine")
def read(config):
    for name in flowdistill.__all__:
        getattr(flowdistill, name)
    modules = [module for name, module in sys.modules.items() if name.startswith(("flowdistill", "pipeline_lib"))]
    Path("imported").write_text("\\n".join(module.__file__ for module in modules))
    return [flowdistill.Video(f"{index}.mp4", ["class"]) for index in range(5)]
"""


@pytest.mark.slow
def test_a_cluster_job_and_its_plugin_use_only_the_snapshot(repository: Path, tmp_path: Path) -> None:
    copy_sources(repository, tmp_path / "clone")
    clone = tmp_path / "clone"
    (clone / "wrapper.smk").write_text(WRAPPER)
    (clone / "my_reader.py").write_text(READER)
    config = {"plugins": ["my_reader.py"], "datasets": {"mine": {"format": "mine", "probe": "none"}}}
    (clone / "my.json").write_text(json.dumps(config))
    command = [sys.executable, "-m", "snakemake", "--cores", "1", "-s", "wrapper.smk", "--configfile", "my.json"]
    subprocess.run([*command, "--", "save_environment"], cwd=clone, check=True)
    # A cluster job inherits the variables of Snakemake itself, which lack the PYTHONPATH of the shell prefix.
    variables = dict(line.split("=", 1) for line in (clone / "environment").read_text().split("\0") if line)
    del variables["PYTHONPATH"]

    for name in ("pipeline_lib", "flowdistill", "rules", "workflow"):
        shutil.rmtree(clone / name)
        (clone / name).mkdir()
        (clone / name / "__init__.py").write_text("half an edit")
    (clone / "my_reader.py").write_text("half an edit")
    job = ["--target-jobs", "manifest:dataset=mine,token=run-node", "--allowed-rules", "manifest", "--mode", "remote"]
    subprocess.run([*command, *job, "--no-hooks"], cwd=clone, env=variables, check=True)

    assert (clone / "output/manifests/mine/summary.json").is_file()
    files = list(map(Path, (clone / "imported").read_text().splitlines()))
    assert all(file.is_relative_to(clone / "output/.jobs/.snapshots") for file in files)
    assert any(file.match("flowdistill/inference/predictor.py") for file in files)
