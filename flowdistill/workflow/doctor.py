"""Check this machine's installation and GPUs, and measure the rates that the cost estimate uses."""

import logging
import math
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Literal

import cv2
import numpy as np
import torch

from flowdistill.frames.in_memory import encode_frames
from flowdistill.workflow.terminal import snakemake_command
from pipeline_lib.config.data import Motion
from pipeline_lib.config.objectives import Distillation
from pipeline_lib.loading.batches import to_model_input
from pipeline_lib.loading.dataset import ClipReader, TrainingClips
from pipeline_lib.models.build import autocast, build_network, to_device
from pipeline_lib.motion.base import create_method
from pipeline_lib.motion.extract import motion_images
from pipeline_lib.motion.in_memory import JpegFlow, memory_index
from pipeline_lib.motion.self_test import SHIFT, check_against_cpu, check_flow, moving_texture
from pipeline_lib.objectives.base import Outputs, TrainModule
from pipeline_lib.objectives.distillation import DistillationObjective
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.runtime.slurm_queue import QueueWatcher
from pipeline_lib.report.paper_tables.complexity import count
from pipeline_lib.training.train import prepare_torch
from pipeline_lib.utils.caches import python_environment
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.gpu import visible_gpus
from pipeline_lib.video.ffmpeg import ffmpeg_version

logger = logging.getLogger(__name__)

NCCL_SECONDS = 180
QUEUE_POLL_SECONDS = 15


class SkippedError(Exception):
    """Raised when a check cannot run on this machine. The message gives the reason."""


def calls_per_second(function: Callable[[], object], seconds: float) -> float:
    """Measure a function's call rate after one warm-up call. The function must synchronize with the GPU."""
    function()
    start = time.perf_counter()
    calls = 0
    while not calls or time.perf_counter() - start < seconds:
        function()
        calls += 1
    return calls / (time.perf_counter() - start)


class Doctor:
    """Run hardware checks with the settings of ``d3d_k400``. Each check returns a summary or raises an error.

    Attributes:
        rates: The measured fields of ``Speeds``. The argument ``seconds`` controls how long they are timed.
    """

    def __init__(self, plan: Plan, seconds: float, profile: Path | None = None) -> None:
        self.plan = plan
        self.profile = profile
        self.config = plan.configuration
        self.spec = plan.replicate("d3d_k400").training
        self.recipe = self.spec.recipe
        self.seconds = seconds
        self.device = torch.device("cpu")
        self.rates: dict[str, float] = {}

    def run(self) -> Iterator[tuple[str, Literal["ok", "skipped", "FAILED"], str]]:
        """Yield the name, outcome and finding of each check. A failure does not stop the others."""
        local = (self.installation, self.driver, self.flow, self.raft, self.loader, self.training)
        for check in (*local, self.nccl, self.collectives):
            try:
                yield check.__name__, "ok", check()
            except SkippedError as reason:
                yield check.__name__, "skipped", str(reason)
            except Exception as error:
                is_explained = isinstance(error, UserError)
                yield check.__name__, "FAILED", str(error) if is_explained else f"{type(error).__name__}: {error}"

    def installation(self) -> str:
        """Check that ffmpeg works."""
        return f"torch {torch.__version__}, ffmpeg {ffmpeg_version()}"

    def driver(self) -> str:
        """Select the GPU for the other checks, if there is one."""
        if not (visible_gpus() or torch.cuda.is_available() or self.config.hardware.device == "cuda"):
            raise SkippedError("no GPU here, so only the installation is checked")
        self.device = choose_device("cuda")
        gpu = torch.cuda.get_device_properties(self.device)
        return (
            f"{torch.cuda.device_count()} × {gpu.name}, {gpu.total_memory / 2**30:.0f} GiB, CUDA {torch.version.cuda}"
        )

    def flow(self) -> str:
        """Check and time TV-L1. The reference is the CPU's flow or, if there is no GPU, the true motion."""
        motion = Motion(method="tvl1")
        frames = np.ascontiguousarray(moving_texture(65, 256, 340)[..., 0])
        method = create_method(motion, self.device, 1)
        if self.device.type == "cpu":
            true_flow = torch.tensor([SHIFT, 0]).view(2, 1, 1)
            return check_flow(method.motion(frames[:3], 1), true_flow, 0.05, "tvl1 on the CPU", "the true motion")

        finding = check_against_cpu(motion, method, 64, 256, 340)
        rate = self.rates["gpu_pairs"] = 64 * calls_per_second(lambda: motion_images([method], frames, 1), self.seconds)
        return f"{finding}; {rate:,.0f} pairs/s at 340 × 256"

    def raft(self) -> str:
        """Check that RAFT gives the same flow on the GPU as on the CPU, using MoDist's settings and weights."""
        if self.device.type == "cpu":
            raise SkippedError("it needs a GPU")
        motion = self.config.motions["flow_edges"]
        try:
            method = create_method(motion, self.device, 1)
        except UserError as error:
            # Compute nodes are often offline, and D3D does not need RAFT's weights.
            raise SkippedError(str(error)) from error
        return check_against_cpu(motion, method, method.pairs_per_call(256, 340), 256, 340)

    @cached_property
    def _clips(self) -> TrainingClips:
        frames = moving_texture(self.recipe.sampling.num_frames + 1, 256, 340)
        video = encode_frames(frames, 25.0, self.config.frame_formats[self.spec.frame_format])
        motion = Motion(method="farneback")
        index = memory_index(video, JpegFlow(video, motion, create_method(motion, torch.device("cpu"), 1)))
        return TrainingClips(ClipReader(index, ("rgb", "flow")), self.recipe.sampling, 0, horizontal_flip=True)

    def loader(self) -> str:
        """Time the decoding of clips from memory, on one core as in a loader worker."""
        cv2.setNumThreads(1)
        rate = calls_per_second(lambda: self._clips[0], self.seconds / 4)
        self.rates["core_frames"] = 2 * self.recipe.sampling.num_frames * rate
        return f"{rate:.1f} clips/s of RGB and flow per core, without disk reads"

    def training(self) -> str:
        """Time D3D's forward and backward pass, with ``hardware.compile`` if it is set. A CPU only runs a small one."""
        prepare_torch(self.config.hardware, self.device)
        student, teacher = (
            to_device(TrainModule(build_network(self.spec.model, 400, modality, self.recipe.dropout)), self.device)
            for modality in ("rgb", "flow")
        )
        teacher.eval().requires_grad_(False)
        if self.config.hardware.compile and self.device.type == "cuda":
            student.compile()
            teacher.compile()
        objective = DistillationObjective(self.spec.model_copy(update={"objective": Distillation()}))

        def run_pass(raw_batch: Outputs) -> None:
            batch = to_model_input(raw_batch, self.device)
            with autocast(self.device, self.recipe.precision):
                loss = objective.losses(student, batch | {"labels": batch["samples"] % 400}, teacher)["total"]
            torch.autograd.backward(loss)
            if not math.isfinite(loss.item()):
                raise UserError(f"the loss of a batch is {loss.item()}")

        if self.device.type == "cpu":
            small = [replace(self._clips.request(sample), num_frames=8, crop=32) for sample in range(2)]
            run_pass(self._clips.reader.read(small))
            return "a small D3D training step runs on the CPU"

        # The paper's micro-batch needs about 1.3 GiB per clip, which a small GPU does not have.
        free_bytes, _ = torch.cuda.mem_get_info(self.device)
        size = max(1, min(self.recipe.micro_batch_size or 1, free_bytes // (2 * 2**30)))
        pinned = {name: tensor.pin_memory() for name, tensor in self._clips.__getitems__(range(size)).items()}
        rate = size * calls_per_second(lambda: run_pass(pinned), self.seconds)

        model = self.spec.model
        clip = (self.recipe.sampling.num_frames, self.recipe.sampling.crop)
        rgb, flow = (count(model.name, *clip, in_channels=channels, options=model.options).gmacs for channels in (3, 2))
        teraflops = self.rates["gpu_teraflops"] = 2e-3 * (3 * rgb + flow) * rate
        return f"D3D trains at {rate:,.0f} clips/s per GPU ({teraflops:.0f} TFLOP/s)"

    def nccl(self) -> str:
        """Check that the GPUs of this machine can communicate, with one process each, as in training."""
        world_size = torch.cuda.device_count() if self.device.type == "cuda" else 0
        if world_size < 2:
            raise SkippedError("training uses it only with two or more GPUs")
        torch.cuda.empty_cache()

        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={world_size}"]
        with tempfile.TemporaryDirectory() as folder:
            result = Path(folder, "result.txt")
            command = [*torchrun, "-m", "flowdistill.workflow.collectives", "cuda", str(result)]
            with subprocess.Popen(command, env=python_environment() | {"OMP_NUM_THREADS": "1"}) as process:
                try:
                    process.wait(NCCL_SECONDS)
                except subprocess.TimeoutExpired:
                    # Unlike SIGKILL, this lets torchrun stop its ranks.
                    process.terminate()
            if process.returncode:
                raise UserError(f"a collective failed or took over {NCCL_SECONDS} s. NCCL_DEBUG=INFO shows why.")
            return result.read_text(encoding="utf-8")

    def collectives(self) -> str:
        """Submit a job with the resources of the rule ``distill``, and check that its ranks can communicate."""
        if self.profile is None:
            raise SkippedError("pass --profile to test communication between the nodes of a cluster")
        project = self.plan.base.parent.absolute()
        logs = self.plan.layout.log("doctor").parent.absolute()
        logs.mkdir(parents=True, exist_ok=True)
        folder = Path(tempfile.mkdtemp(prefix="doctor-", dir=logs))

        values = [f"folder={folder}", f"launchers={project}/profiles/slurm", f"device={self.config.hardware.device}"]
        submissions = folder / "submissions.jsonl"
        values.append(f"submissions={submissions}")
        options = ["--profile", str(self.profile), "--slurm-logdir", str(folder), "--retries", "0", "--nolock"]
        command = snakemake_command(project, ["distill"], [*options, "--config", *values], "rules/doctor.smk")
        logger.info(f"Waiting for a test job submitted with {self.profile}. Its logs are in {folder}.")
        watcher = QueueWatcher(submissions, logger.info)
        with (folder / "snakemake.log").open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
            while process.returncode is None:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(QUEUE_POLL_SECONDS)
                jobs = watcher.report() if submissions.exists() else []
                if any(job.remedy for job in jobs):
                    # Snakemake cancels the job.
                    process.send_signal(signal.SIGINT)
                    raise UserError(f"the job cannot start: {jobs[0].describe()}")
        if process.returncode:
            raise UserError(f"the job failed: see the logs in {folder}. Set NCCL_DEBUG=INFO for more detail.")
        return (folder / "result.txt").read_text(encoding="utf-8")
