"""Test the command line: version information, startup cost, and error messages instead of tracebacks."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import h5py
import pytest

from flowdistill.__main__ import main
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.video.shards import ShardPart


@pytest.fixture
def wrong(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return paths that are invalid input for every command, and change to a writable working folder."""
    monkeypatch.chdir(tmp_path)
    files = {
        "empty": b"",
        "text.txt": b"hello",
        "random.bin": bytes(range(256)),
        "list.json": b"[1, 2]",
        "cut.h5": b"\x89HDF\r\n\x1a\n" + b"0" * 100,
        "headless.safetensors": (8).to_bytes(8, "little") + b"{}      ",
    }
    (tmp_path / "wrong" / "folder").mkdir(parents=True)
    for name, content in files.items():
        (tmp_path / "wrong" / name).write_bytes(content)
    with h5py.File(tmp_path / "wrong" / "other.h5", "w") as file:
        file["x"] = 1
    names = [*files, "folder", "other.h5", "absent", "text.txt/below"]
    return [str(tmp_path / "wrong" / name) for name in names] + ["/dev/null"]


def commands(path: str) -> Iterator[list[str]]:
    """Yield every command that reads a user-supplied path, with ``path`` filled in."""
    yield ["export-predictions", path, "--output", "o.csv"]
    yield ["provenance", path]
    yield ["data", "check", path]
    yield ["visualize", "flow", path, "--output", "o.mp4"]
    yield ["visualize", "compare-flow", path]
    yield ["flow", path, "--output", "flow", "--method", "dis"]
    yield ["weights", "import", "torchvision/s3d", path, "--output", "o.safetensors"]
    yield ["predict", path, path]
    yield ["predict", "x", path, "--root", path]
    yield ["export", "x", "--root", path]
    yield ["job", "motion-strength", "--motion", path, "--output", "o"]
    settings = {
        "dataset": "x",
        "frame_format": "x",
        "name": "x",
        "proposals": {"source": "ground_truth"},
        "device": "cpu",
    }
    yield [
        "job",
        "propose",
        "--spec",
        json.dumps(settings),
        "--frames",
        path,
        "--manifest",
        path,
        "--output",
        "o",
    ]
    # Each of these reads the whole configuration first, which takes half a second.
    if Path(path).name in ("absent", "folder", "random.bin"):
        yield ["list", "experiments", "--configfile", path]
        yield ["list", "experiments", "--project", path]
        yield ["estimate", "--profile", path]
        yield ["results", "demo", "--configfile", path]
        yield ["list", "experiments", "--set", path]


@pytest.mark.slow
def test_invalid_paths_never_cause_a_traceback(
    wrong: list[str], repository: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    # Use the project's configuration, so that only the path under test is invalid.
    for name in ("config.yaml", "workflow"):
        Path(name).symlink_to(repository / name)
    for path in wrong:
        for command in commands(path):
            status = main(command)
            printed = capsys.readouterr()
            assert status in (1, 2) and (printed.err.strip() or printed.out.strip()), command


@pytest.mark.parametrize(
    "command",
    [
        ["visualize", "flow", "clip.mp4", "--output", "clip.mp4"],
        ["visualize", "gradcam", "x", "clip.mp4", "--output", "./clip.mp4"],
        ["visualize", "predicted-flow", "x", "clip.mp4", "--output", "clip.mp4"],
        ["export-predictions", "scores.h5", "--output", "scores.h5"],
        ["weights", "import", "torchvision/s3d", "s3d.pth", "--output", "s3d.pth"],
    ],
)
def test_no_command_overwrites_its_input(
    command: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    given = Path(command[-1])
    given.write_bytes(b"the only copy")
    assert main(command) == 2
    assert f"error: {given}" in capsys.readouterr().err
    assert given.read_bytes() == b"the only copy"


@pytest.mark.parametrize("text", ["", "{}", "[]", "x", '{"a": 1}', "null", "1" * 5000])
def test_invalid_job_specs_never_cause_a_traceback(
    text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    paths = {
        ("train",): ["--root", "x", "--output", "o"],
        ("evaluate",): ["--root", "x"],
        ("ensemble",): ["--root", "x"],
        ("report",): ["--root", "x", "--output", "o"],
        ("manifest",): ["--output", "o"],
        ("extract-frames",): ["--videos", "x", "--output", "o"],
        ("download",): ["--output", "o"],
    }
    for command, others in paths.items():
        assert main(["job", *command, "--spec", text, *others]) == 2, command
        assert "spec" in capsys.readouterr().err


def test_version_reports_torch_ffmpeg_and_the_device(capsys: pytest.CaptureFixture[str]) -> None:
    import torch

    from pipeline_lib.video.ffmpeg import ffmpeg_executable, ffmpeg_version

    assert main(["--version"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("flowdistill ") and f"torch {torch.__version__}" in lines[1]
    assert f"ffmpeg {ffmpeg_version()} ({ffmpeg_executable()})" in lines
    assert lines[-1].startswith("device ")


@pytest.mark.parametrize(
    ("words", "heavy"), [(["--help"], {"torch", "pydantic"}), (["job", "--help"], {"torch", "typer", "rich"})]
)
@pytest.mark.slow
def test_startup_avoids_heavy_imports(words: list[str], heavy: set[str], repository: Path) -> None:
    command = [sys.executable, "-X", "importtime", "-m", "flowdistill", *words]
    log = subprocess.run(command, cwd=repository, capture_output=True, text=True, check=True).stderr
    modules = {line.rpartition("|")[2].strip() for line in log.splitlines()}
    assert "flowdistill" in modules and not modules & heavy


@pytest.mark.parametrize(
    ("line", "option"),
    [
        ("predict run", "videos"),
        ("results demo --confgfile x", "--confgfile"),
        ("gc --intermediates --keep other.yaml", "--keep"),
        ("estimate --profile profiles/slurm --cores 4", "--cores"),
        ("export-predictions scores.h5 -o out.csv --actions map.pbtxt", "--actions"),
        ("visualize gradcam x in.mp4 -o out.mp4 --num-columns 3", "--num-columns"),
    ],
)
def test_usage_errors_name_the_option(line: str, option: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(line.split()) == 2
    (message,) = capsys.readouterr().err.splitlines()
    assert option in message.lower()


def test_run_forwards_options_to_snakemake(repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    monkeypatch.setattr("flowdistill.workflow.terminal.run_workflow", lambda *call: calls.append(call) or 7)
    monkeypatch.chdir(repository)
    a, b, c = files = [str(tmp_path / f"{name}.yaml") for name in "abc"]
    for file in files:
        Path(file).write_text("hardware: {device: cpu}")
    assert main(["run", "demo", "-np", "--configfile", a, b, "--cores=2", "--configfile", c]) == 7
    assert main(["run", "demo", "--help"]) == 0
    assert calls == [(repository, ["demo"], ["-n", "-p", "--cores=2", "--configfile", a, b, c])]


def test_an_interrupt_does_not_print_a_traceback(repository: Path, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "my.yaml")
    command = [sys.executable, "-m", "flowdistill", "list", "experiments", "--configfile", str(tmp_path / "my.yaml")]
    with subprocess.Popen(
        command,
        cwd=repository,
        stderr=subprocess.PIPE,
        text=True,
        # Restore the default SIGINT handler, as in a terminal.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    ) as process:
        # Opening the FIFO blocks until the command has started reading it.
        with open(tmp_path / "my.yaml", "wb"):
            process.send_signal(signal.SIGINT)
            assert process.communicate(timeout=60)[1] == "interrupted\n"
        # Dying from the signal also stops a shell loop that runs the command.
        assert process.returncode == -signal.SIGINT


def test_an_interrupt_during_a_fork_is_not_lost(repository: Path) -> None:
    code = """import os, signal, time
import flowdistill.__main__ as entry
signal.signal(signal.SIGINT, signal.default_int_handler)
os.register_at_fork(after_in_parent=lambda: signal.raise_signal(signal.SIGINT))
entry.main = lambda: time.sleep(30) if os.fork() else os._exit(0)
entry.script()"""
    # Since 3.12, Python warns that this script forks while the thread that repeats the interrupt is running.
    command = [sys.executable, "-W", "ignore:This process:DeprecationWarning", "-c", code]
    done = subprocess.run(command, cwd=repository, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (-signal.SIGINT, "interrupted\n")


def test_a_path_without_predictions_gets_a_pointer_to_the_scores_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    folder = Path("output/evaluations/x/1-0/one_clip")
    folder.mkdir(parents=True)
    for name in ("scores.h5", "metrics.json"):
        (folder / name).touch()
    frames = Layout(Path("output")).frames("d", "f", "000")
    frames.parent.mkdir(parents=True)
    with ShardPart(frames, "digest") as part:
        part.append("v", [b"jpeg"], 8, 8, 25.0)
        part.finish({"stage": "extract_frames", "parameters": {"dataset": "d"}}, ["v"])
    remedies = {
        folder: f"{folder}/scores.h5",
        folder / "metrics.json": f"{folder}/scores.h5",
    }
    for path, remedy in {**remedies, frames: "scores.h5"}.items():
        assert main(["export-predictions", str(path), "--output", "o.csv"]) == 2
        message = capsys.readouterr().err
        assert str(path) in message and remedy in message


def test_help_omits_the_type_of_flags_and_lists_the_common_run_options(capsys: pytest.CaptureFixture[str]) -> None:
    for command in ("gc", "run"):
        assert main([command, "--help"]) == 0
    text = capsys.readouterr().out
    assert "<bool>" not in text and "--cores" in text and "--dry-run" in text
