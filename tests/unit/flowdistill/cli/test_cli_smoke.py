"""Run every command on tiny inputs.

The commands form one small pipeline: a case first runs the cases whose outputs it reads, and each runs only once.

In-process tests share their imports, which hides a command that forgets one. The commands in the README therefore
always run in a process that imports the library anew, and a slow variant of the test runs all commands that way.
"""

import contextlib
import io
import json
import os
import subprocess
import sys
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

import forkserver
import pytest
import torchvision
import typer
from loopback_server import Resource, loopback_server
from safetensors.torch import save_file

from flowdistill.__main__ import main
from flowdistill.cli.app import app
from pipeline_lib.config.job_specs import FeaturesSpec
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.stages import stage_names
from pipeline_lib.synthetic.stage import video_path

OVERLAY = """
datasets:
  synthetic: {synthetic: {num_train: 8, num_validation: 8, num_frames: 10, short_side: 48}, num_shards: 1}
  synthetic_boxes: {synthetic: {num_train: 2, num_validation: 1, num_frames: 8, short_side: 48}, num_shards: 1}
frame_formats:
  short64_native: {short_side: 48}
recipes:
  smoke:
    source: smoke test
    optimizer: {name: sgd}
    schedule: {name: cosine, lr: 0.01}
    steps: 2
    global_batch_size: 2
    sampling: {num_frames: 8, crop: 32, short_side: [48, 48]}
experiments:
  rgb: &rgb
    description: RGB baseline
    stage: train_baseline
    dataset: synthetic
    frame_format: short64_native
    model: {name: r2plus1d_18, options: {width: 8}}
    recipe: smoke
    protocols: [two_clips]
    seeds: [0]
  other: *rgb
  probe:
    <<: *rgb
    motion: farneback
    objective: {name: flow_regression, endpoint: conv2_x, decoder: simple, ce_weight: 0.0}
  both: {description: Ensemble, members: [rgb, other], protocols: [two_clips]}
"""
CONFIG = "--configfile smoke.yaml"
RUN = f"rgb {CONFIG} --num-workers 0"


@dataclass(frozen=True)
class Case:
    """One command line, with ``{name}`` placeholders for ``Project.values``.

    Attributes:
        arguments: what follows the command's name.
        needs: commands whose outputs it reads.
        writes: glob of a file that it must write.
        prints: text that it must print.
        prepare: command lines that make further inputs; they run in the test's process, which is faster.
    """

    arguments: str
    needs: tuple[str, ...] = ()
    writes: str = ""
    prints: str = ""
    prepare: tuple[str, ...] = ()


JOB = "--root output --num-workers 0"
FRAMES, MOTION, TRAINED, EVALUATED = ("job extract-frames",), ("job extract-motion",), ("job train",), ("job evaluate",)
SYNTHETIC = ("job generate",)
CASES = {
    "job generate": Case("--spec {generate} --output {media}", writes="{video}"),
    "job manifest": Case("--spec {manifest} --output {manifest_dir}", SYNTHETIC, "{shard_list}"),
    "job extract-frames": Case(
        "--spec {frames} --videos {shard_list} --output {frames_shard}", ("job manifest",), "{frames_shard}"
    ),
    "job extract-motion": Case(
        "--spec {motion} --frames {frames_shard} --output {motion_shard} --also []", FRAMES, "{motion_shard}"
    ),
    "job motion-strength": Case("--motion {motion_shard} --output strength.parquet", MOTION, "strength.*"),
    "job propose": Case(
        "--spec {proposals} --frames boxes.h5 --manifest boxes/summary.json --output proposals.parquet",
        writes="proposals.parquet",
        prepare=(
            "job generate --spec {generate_boxes} --output {media_boxes}",
            "job manifest --spec {manifest_boxes} --output boxes",
            "job extract-frames --spec {frames_boxes} --videos boxes/shards/000.json --output boxes.h5",
        ),
    ),
    "job train": Case("--spec {training} --output {run_folder} " + JOB, FRAMES, "{weights}"),
    "job evaluate": Case("--spec {evaluation} " + JOB, TRAINED, "{scores}"),
    "job retrieve": Case("--spec {evaluation} --output job.json " + JOB, TRAINED, "job.json"),
    "job features": Case("--spec {features} --output job.parquet " + JOB, TRAINED, "job.parquet"),
    "job ensemble": Case(
        "--spec {ensemble} --root output",
        EVALUATED,
        "{ensemble_scores}",
        prepare=tuple(f"{name} other {CONFIG} --num-workers 0" for name in ("train", "evaluate")),
    ),
    "job time-inference": Case("--spec {timing} --root output --output timing.json", EVALUATED, "timing.json"),
    "job report": Case("--spec {report} --root output --output report.html", EVALUATED, "report.html"),
    "job import-weights": Case("--source timm/resnet18 --root output --offline", writes="output/imported/*/resnet18.*"),
    "job download": Case("--spec {download} --output download.json", writes="downloaded/*.mp4"),
    # These commands are covered by tests/integration/test_hostile_folder.py and test_slurm.py.
    "trust": Case(".", prints="needs no approval"),
    "fit": Case("{media}/train.csv -o mine --backbone none --folds 2 --dry-run", SYNTHETIC, prints="Data checks"),
    "distill": Case("{media}/train.csv -o d3d --preset small --dry-run", prints="train_teacher"),
    "run": Case(f"rgb {CONFIG} --dry-run --config output=dry", prints="train_baseline"),
    "doctor": Case("--seconds 0", prints="ffmpeg"),
    "estimate": Case(f"rgb {CONFIG}", prints="train"),
    "results": Case(f"rgb {CONFIG}", EVALUATED, prints="rgb"),
    "status": Case(f"rgb {CONFIG}", prints="experiments/rgb"),
    "list experiments": Case("d3d_demo", prints="teacher_demo"),
    "list tables": Case("d3d_table2", prints="d3d_"),
    "list models": Case("r2d_18", prints="r2d_18"),
    "list plots": Case("", prints="class-accuracy"),
    "predict": Case("rgb {video} --clips 1 --crops 3 -o predict.csv", TRAINED, "predict.csv"),
    "features": Case("rgb {video} -o features --stride 4", TRAINED, "features/*.npy"),
    "train": Case(RUN, TRAINED, "{weights}"),
    "evaluate": Case(f"rgb {CONFIG} --num-workers 0", EVALUATED, "{scores}"),
    "export": Case("rgb --no-onnx --no-pytorch -o exported", TRAINED, "exported/README.md"),
    "weights list": Case("", prints="timm/resnet18"),
    "weights import": Case("timm/resnet18 --offline -o resnet18.safetensors", writes="resnet18.safetensors"),
    "export-predictions": Case("{scores} -o predictions.csv", EVALUATED, "predictions.csv"),
    "flow": Case("{video} --method farneback -o flow", SYNTHETIC, "flow/*/flow_x_00000.jpg"),
    "visualize flow": Case("{video} --method farneback --max-frames 3 -o flow.mp4", SYNTHETIC, "flow.mp4"),
    "visualize compare-flow": Case(
        "{video} --methods farneback,frame_difference --max-frames 3 -o methods.png", SYNTHETIC, "methods.png"
    ),
    "visualize predicted-flow": Case(
        "probe {video} --num-columns 2 -o probe.png",
        MOTION,
        "probe.png",
        prepare=(f"train probe {CONFIG} --num-workers 0",),
    ),
    "visualize gradcam": Case("rgb {video} --num-columns 2 -o gradcam.png", TRAINED, "gradcam.png"),
    "visualize weights": Case("rgb -o weights.png", TRAINED, "weights.png"),
    "visualize plot": Case(f"class-accuracy rgb {CONFIG} -o plot.png", EVALUATED, "plot*.png"),
    "data download": Case("smoke --configfile download.yaml", ("job download",), "output/downloads/*/summary.json"),
    "data check": Case("{manifest_dir}", ("job manifest",), prints="train"),
    "gc": Case("--set output=empty"),
    "verify": Case("output", EVALUATED),
    "provenance": Case("{scores}", EVALUATED, prints="extract_frames"),
    "schema": Case("", prints="schemas"),
}
# The list has the README's commands, and the download commands, which install signal handlers.
ISOLATED_COMMANDS = {"distill", "fit", "predict", "export", "run", "job download", "data download"}
SLOW_COMMANDS = {
    "distill",
    *("doctor", "weights import", "job import-weights"),
    *("visualize predicted-flow", "visualize plot", "visualize weights"),
    # Other fast tests run these, in test_reruns.py, test_golden_outputs.py and test_results_command.py.
    *("job report", "job features", "job retrieve", "job propose", "job ensemble"),
}


class Project:
    """A working directory with the repository's configuration and a tiny overlay."""

    def __init__(self, folder: Path, repository: Path, url: str) -> None:
        self.folder = folder
        self.results: dict[str, subprocess.CompletedProcess[str]] = {}
        for name in ("config.yaml", "workflow", "Snakefile", "bootstrap.smk", "rules", "envs", "profiles"):
            (folder / name).symlink_to(repository / name)
        download = {"kind": "files", "urls": "urls.txt", "destination": "downloaded", "min_free_gigabytes": 0.0}
        (folder / "smoke.yaml").write_text(OVERLAY)
        (folder / "download.yaml").write_text(json.dumps({"downloads": {"smoke": download}}))
        (folder / "empty" / ".jobs").mkdir(parents=True)
        (folder / "urls.txt").write_text(f"{url}\n")
        self.environment = os.environ | {"PYTHONPATH": str(repository), "HF_HUB_CACHE": str(folder / "hub")}
        self.environment[forkserver.REIMPORT] = "1"
        plan = load_plan(folder, [folder / "smoke.yaml"])
        layout, replicate, frames = plan.layout, plan.replicate("rgb"), ("synthetic", "short64_native")
        specs = {
            "generate": plan.generate("synthetic"),
            "generate_boxes": plan.generate("synthetic_boxes"),
            "manifest": plan.manifest("synthetic"),
            "manifest_boxes": plan.manifest("synthetic_boxes"),
            "frames": plan.frames(*frames),
            "frames_boxes": plan.frames("synthetic_boxes", "short64_native"),
            "motion": plan.motion(*frames, "farneback"),
            "proposals": plan.proposals("synthetic_boxes", "short64_native", "jittered"),
            "ensemble": plan.replicate("both").ensemble("two_clips"),
            "timing": plan.timing("rgb"),
            "report": plan.report("rgb"),
            "training": replicate.training,
            "evaluation": replicate.evaluation("two_clips"),
            "features": FeaturesSpec(**dict(replicate.evaluation("two_clips")), endpoints=["conv3_x"]),
        }
        self.values = {name: spec.model_dump_json() for name, spec in specs.items()} | {
            "download": json.dumps({"name": "smoke", "download": download}),
            "media": layout.media_folder("synthetic"),
            "media_boxes": layout.media_folder("synthetic_boxes"),
            "video": layout.media_folder("synthetic") / video_path("train", 0),
            "manifest_dir": layout.manifest_folder("synthetic"),
            "shard_list": layout.shard_list("synthetic", "000"),
            "frames_shard": layout.frames(*frames, "000"),
            "motion_shard": layout.motion(*frames, "farneback", "000"),
            "run_folder": replicate.folder,
            "weights": replicate.weights,
            "scores": replicate.scores("two_clips"),
            "ensemble_scores": plan.replicate("both").scores("two_clips"),
        }

    def words(self, line: str) -> list[str]:
        return [word.format(**self.values) for word in line.split()]

    def run(self, command: str, isolated: Collection[str]) -> str:
        """Run a command's case unless it has run already, and return its standard output.

        Args:
            command: A key of ``CASES``.
            isolated: The commands that run in a process of their own.
        """
        case = CASES[command]
        if command not in self.results:
            for needed in case.needs:
                self.run(needed, isolated)
            with contextlib.chdir(self.folder):
                for line in case.prepare:
                    assert main(self.words(line)) == 0, line
                execute = self.in_new_process if command in isolated else self.in_this_process
                self.results[command] = execute(self.words(f"{command} {case.arguments}"))
        result = self.results[command]
        assert result.returncode == 0 and "Traceback" not in result.stderr, f"{command}: {result.stdout}{result.stderr}"
        return result.stdout

    def in_new_process(self, words: list[str]) -> subprocess.CompletedProcess[str]:
        # huggingface_hub reads HF_HUB_CACHE when it is imported.
        python = sys.executable if "--offline" in words else forkserver.python()
        command = [python, "-m", "flowdistill", *words]
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)

    def in_this_process(self, words: list[str]) -> subprocess.CompletedProcess[str]:
        with contextlib.redirect_stdout(io.StringIO()) as stdout, contextlib.redirect_stderr(io.StringIO()) as stderr:
            status = main(words)
        return subprocess.CompletedProcess(words, status, stdout.getvalue(), stderr.getvalue())

    def check(self, command: str, isolated: Collection[str]) -> None:
        """Run a command's case, and check what it prints and writes."""
        case = CASES[command]
        assert case.prints.format() in self.run(command, isolated)
        assert not case.writes or list(self.folder.glob(case.writes.format(**self.values)))


def cache_resnet18(cache: Path) -> None:
    """Put a random ResNet-18 into a Hugging Face cache, so that its import needs no network."""
    model, revision = cache / "models--timm--resnet18.a1_in1k", "0" * 40
    snapshot = model / "snapshots" / revision
    snapshot.mkdir(parents=True)
    (model / "refs").mkdir()
    (model / "refs" / "main").write_text(revision)
    (snapshot / "config.json").write_text('{"pretrained_cfg": {}}')
    save_file(torchvision.models.resnet18().state_dict(), snapshot / "model.safetensors")


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with loopback_server({"/clip.mp4": Resource(b"video" * 100)}) as server:
        yield f"{server.url}/clip.mp4"


@pytest.fixture(scope="module")
def project(repository: Path, url: str, tmp_path_factory: pytest.TempPathFactory) -> Project:
    return Project(tmp_path_factory.mktemp("smoke"), repository, url)


@pytest.fixture(scope="module")
def project_with_hub(repository: Path, url: str, tmp_path_factory: pytest.TempPathFactory) -> Project:
    folder = tmp_path_factory.mktemp("smoke")
    cache_resnet18(folder / "hub")
    return Project(folder, repository, url)


def test_every_command_has_a_case():
    names = [f"job {stage}".replace("_", "-") for stage in stage_names()]
    for name, command in typer.main.get_command(app).commands.items():
        names += [f"{name} {child}" for child in getattr(command, "commands", ())] or [name]
    assert sorted(CASES) == sorted(names)


@pytest.mark.parametrize("command", [command for command in CASES if command not in SLOW_COMMANDS])
def test_command_runs(command, project):
    project.check(command, isolated=ISOLATED_COMMANDS)


@pytest.mark.slow
@pytest.mark.parametrize("command", CASES)
def test_command_runs_in_a_fresh_process(command, project_with_hub):
    project_with_hub.check(command, isolated=CASES)
