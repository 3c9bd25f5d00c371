"""Run one training from its spec to the final weights.

``train`` shows the whole sequence. The sections below it follow its order: data, model, teacher, training and weights.
"""

import importlib
import json
import logging
import math
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from pipeline_lib.artifacts.atomic import write_bytes, write_json
from pipeline_lib.artifacts.checkpoint_files import read_header
from pipeline_lib.artifacts.checksums import file_digest, with_checksum
from pipeline_lib.artifacts.layout import SPECIFICATION, TENSORBOARD, TRAINING_LOG, WEIGHTS, Layout
from pipeline_lib.artifacts.ledger import claim
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.provenance import (
    artifact_digest,
    companion_digests,
    distribution_versions,
    read_metadata,
    torch_versions,
)
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.config.experiments import RANDOM
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.models import backbone_files
from pipeline_lib.config.registry import streams
from pipeline_lib.config.root import Hardware
from pipeline_lib.config.stage_modules import TEACHER, training_modules
from pipeline_lib.loading.batches import to_model_input
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.loading.samples import sample_bytes
from pipeline_lib.loading.sampling import INITIALIZATION, generator
from pipeline_lib.loading.training_clips import summarize_index, summarize_manifest
from pipeline_lib.models import batch_norm
from pipeline_lib.models.base import TwoStreams, VideoNetwork
from pipeline_lib.models.build import autocast_dtype, build_network, to_device
from pipeline_lib.models.initialize import initialize, match_classes, summarize_keys
from pipeline_lib.models.io import load_weights, save_weights
from pipeline_lib.objectives.base import TrainingObjective, TrainModule
from pipeline_lib.tasks.base import load_task
from pipeline_lib.tracking.runs import RunLogger
from pipeline_lib.training.checkpoints import EXIT_INTERRUPTED, CheckpointPolicy, Checkpoints
from pipeline_lib.training.collapse import CollapseMonitor
from pipeline_lib.training.inputs import (
    MicroBatches,
    open_train_index,
    open_val_index,
    plan_batches,
    training_clips,
)
from pipeline_lib.training.memory import apply_activation_checkpointing, memory_message, needs_checkpointing
from pipeline_lib.training.metrics_log import MetricsLog, peak_gigabytes
from pipeline_lib.training.optimizers import DivergedError, describe_lr
from pipeline_lib.training.trainer import Runtime, Trainer
from pipeline_lib.training.validation import Validation
from pipeline_lib.utils.device import choose_device, loader_workers
from pipeline_lib.utils.distributed import DistContext, init_distributed
from pipeline_lib.utils.errors import UserError, gpu_may_be_full
from pipeline_lib.utils.platforms import STOP_SIGNALS
from pipeline_lib.utils.signals import catch_signals
from pipeline_lib.utils.suggestions import suggest

logger = logging.getLogger(__name__)

_MODEL_CALIBRATION_CLIPS = 256


def train(
    spec: TrainingSpec,
    root: Path,
    output: Path,
    num_workers: int | None = None,
    overfit: int | None = None,
    tracker: str | None = None,
    checkpoint: Path | None = None,
) -> int:
    """Train a model, resuming from the latest checkpoint with the same provenance.

    Args:
        spec: Everything that determines the result.
        root: The output root, with the manifest, shards, teacher and initial weights.
        output: The output folder. It receives ``specification.json``, ``metrics.jsonl``, ``tensorboard/``, temporary
            ``checkpoints/`` and finally ``weights.safetensors``.
        num_workers: Data loader workers, chosen automatically if None. They do not affect the result.
        overfit: Train on only this many videos, to check that the model can memorize them. The workflow never sets it.
        tracker: Also log to ``wandb`` or ``mlflow``. It does not affect the result.
        checkpoint: The file that ``spec.resume`` describes, if that is set.

    Returns:
        0, or ``EXIT_INTERRUPTED`` after a signal. In that case a checkpoint is saved and the same command resumes.
    """
    layout = Layout(root)
    device = choose_device(spec.hardware.device)
    prepare_torch(spec.hardware, device)
    with (
        init_distributed(device.type, spec.hardware.collective_timeout_minutes) as ranks,
        Stage("train", training_modules(spec), output / WEIGHTS, exclusive=ranks.is_main) as stage,
    ):
        if device.type == "cuda":
            device = torch.device("cuda", ranks.local_rank)

        # Index the data, and return early if the weights are up to date.
        objective = build_objective(spec)
        index = ranks.once_per_node(lambda: open_train_index(spec, layout, objective, overfit))
        spec = _resolve_spec(spec, layout, len(index))
        objective.spec = spec
        validation_index = ranks.once_per_node(lambda: open_val_index(spec, layout))
        # Validation videos affect the weights only if they select a checkpoint.
        indexes = {"clips": index}
        if validation_index is not None and spec.recipe.val_every:
            indexes["validation"] = validation_index
        if ranks.broadcast_object(_reuse_weights(stage, spec, layout, indexes, device)):
            return 0
        if not spec.recipe.steps:
            ranks.on_main(partial(_save_untrained, spec, layout, index, stage, ranks), device)
            return 0

        precision = _agree_on_precision(spec.recipe.precision, device, ranks)
        runtime = Runtime(device, ranks, precision, spec.hardware.compile, signals=[])

        batches = _micro_batches(objective, index, runtime, num_workers)
        validation = _validation(spec, validation_index, batches, ranks)
        module = to_device(_build_module(objective, layout, index.classes, ranks), device)
        first_clips = (to_model_input(batch, device) for batch in batches.first_clips(_MODEL_CALIBRATION_CLIPS))
        objective.calibrate_model(module, first_clips)
        teacher = _prepare_teacher(objective, layout, index.classes, batches, device)
        trainer = _build_trainer(objective, module, teacher, batches, index, validation, runtime, stage, tracker)
        return _run_trainer(trainer, objective, stage, layout, checkpoint)


# Data


def _resolve_spec(spec: TrainingSpec, layout: Layout, num_videos: int) -> TrainingSpec:
    """Fill in the settings that depend on the dataset: the number of steps, and whether clips may be flipped."""
    flip_mode = spec.horizontal_flip
    if flip_mode == "auto":
        flip_mode = "allowed" if read_summary(layout.summary(spec.dataset)).is_flip_safe else "forbidden"
    return spec.model_copy(update={"recipe": spec.recipe.in_steps(num_videos), "horizontal_flip": flip_mode})


def _micro_batches(
    objective: TrainingObjective, index: ClipIndex, runtime: Runtime, num_workers: int | None
) -> MicroBatches:
    """Divide the global batch among the ranks, and build the loader of the training clips."""
    spec = objective.spec
    recipe = spec.recipe
    device = runtime.device
    ranks = runtime.ranks
    if recipe.sync_bn and ranks.world_size > 1 and device.type == "cpu":
        raise UserError(
            f"experiment {spec.experiment}: recipe.sync_bn cannot be used with several CPU processes, because "
            "PyTorch's SyncBatchNorm needs GPUs. Train on GPUs, or in one process, which gives the same statistics."
        )

    plan = plan_batches(recipe, ranks.world_size, recipe.sync_bn)
    rate = describe_lr(recipe.schedule, recipe.global_batch_size)
    ranks.log(f"{len(index)} videos of {len(index.classes)} classes; {rate}; {plan.describe()}")
    if recipe.schedule.warmup_steps >= recipe.num_steps and ranks.is_main:
        logger.warning(
            f"warning: the warm-up takes all {recipe.steps} steps, so the learning rate never reaches its base value"
        )

    workers = loader_workers(num_workers, device, ranks.local_world_size)
    # Copying shards to `hardware.local_disk` can take hours longer on one node than on another.
    clips = ranks.without_timeout(partial(training_clips, index, objective, spec), device)
    return MicroBatches(clips, plan, workers, device.type == "cuda", sum(sample_bytes(spec).values()))


def _validation(
    spec: TrainingSpec, index: ClipIndex | None, batches: MicroBatches, ranks: DistContext
) -> Validation | None:
    """Build the periodic validation, if there are videos for it."""
    if index is None:
        return None
    task = load_task(spec.objective.task or "classification")
    return Validation(index, spec.recipe, task, spec.modality, batches.plan.micro_batch, ranks, batches.num_workers)


# Model


def build_objective(spec: TrainingSpec) -> TrainingObjective:
    """Instantiate the spec's training objective."""
    module = importlib.import_module(spec.objective.module)
    objective: TrainingObjective = module.build(spec)
    return objective


def _build_module(
    objective: TrainingObjective, layout: Layout, classes: Sequence[str], ranks: DistContext
) -> TrainModule:
    """Build the objective's training wrapper on the CPU, with its initial weights and the recipe's BatchNorm."""
    spec = objective.spec
    network = first_network(spec, layout, classes, ranks)
    module = objective.attach(network)
    for attribute, path in further_starts(spec, layout).items():
        initialize(getattr(network.aux_head, attribute), path)
        ranks.log(f"{attribute} started from {path}")

    recipe = spec.recipe
    if recipe.frozen_batch_norm:
        num_frozen = batch_norm.freeze(module)
        ranks.log(f"recipe.frozen_batch_norm: froze {num_frozen} BatchNorm layers")
    elif recipe.batch_norm_momentum is not None:
        batch_norm.set_momentum(module, recipe.batch_norm_momentum)
    elif momentum := batch_norm.adapt_momentum(module, recipe.num_steps):
        ranks.log(f"BatchNorm momentum raised to {momentum:.2g}, so that the statistics converge in this short run")
    return module


def first_network(spec: TrainingSpec, layout: Layout, classes: Sequence[str], ranks: DistContext) -> VideoNetwork:
    """Build the model, load its initial weights if the spec names any, and freeze the layers that the recipe names.

    Args:
        spec: Names the model, the seed, and the initial weights or the teacher to copy.
        layout: Locates those weights.
        classes: Class names in logit order.
        ranks: Logs on rank 0 which layers stay random.

    Raises:
        UserError: If a recipe of 0 steps or with ``freeze_until`` would leave layers random.
    """
    torch.manual_seed(int(generator(spec.seed, INITIALIZATION, 0).integers(2**62)))
    network = build_network(spec.model, len(classes), spec.modality, spec.recipe.dropout)

    path = teacher_path(spec, layout)
    if spec.objective.copies_teacher and path is not None:
        shapes = {name: tensor.shape for name, tensor in network.state_dict().items()}
        tensors = {name: tensor for name, tensor in load_weights(path)[0].items() if shapes.get(name) == tensor.shape}
        network.load_state_dict(tensors, strict=False)

    if spec.recipe.freeze_until is not None:
        network.freeze_until(spec.recipe.freeze_until)
        num_frozen = sum(parameter.numel() for parameter in network.parameters() if not parameter.requires_grad)
        ranks.log(f"recipe.freeze_until: froze {num_frozen:,} parameters, up to {spec.recipe.freeze_until}")

    for modality, init_from in start_paths(spec, layout).items():
        stream = network.streams[modality] if isinstance(network, TwoStreams) else network
        random_keys = initialize(stream, init_from, classes)
        ranks.log(f"started from {init_from}; random: {summarize_keys(random_keys) or 'nothing'}")
        if random_keys and not spec.recipe.steps:
            raise UserError(
                f"experiment {spec.experiment}: its recipe trains nothing (`steps: 0`), and {init_from} does "
                f"not hold the whole network: {summarize_keys(random_keys)} would stay random. A classifier is taken "
                f"over if it predicts all classes of {spec.dataset}."
            )
        frozen_keys = {name for name, parameter in stream.named_parameters() if not parameter.requires_grad}
        frozen_random_keys = sorted(frozen_keys.intersection(random_keys))
        if frozen_random_keys and spec.recipe.freeze_until is not None:
            raise UserError(
                f"experiment {spec.experiment}: {init_from} has no weights for {summarize_keys(frozen_random_keys)}, "
                "which recipe.freeze_until would keep random. Set it to an earlier endpoint, or to null."
            )
    return network


def start_paths(spec: TrainingSpec, layout: Layout) -> dict[str, Path]:
    """Return the initial weights of each stream by modality, omitting randomly initialized ones."""
    starts = zip(streams(spec.modality), (spec.init_from, spec.flow_init_from), strict=False)
    return {modality: layout.start(init_from) for modality, init_from in starts if init_from not in (RANDOM, None)}


def further_starts(spec: TrainingSpec, layout: Layout) -> dict[str, Path]:
    """Return the initial weights of models inside the auxiliary head, by attribute name."""
    return {name: layout.start(init_from) for name, init_from in spec.objective.first_weights.items()}


# Teacher


def _prepare_teacher(
    objective: TrainingObjective, layout: Layout, classes: Sequence[str], batches: MicroBatches, device: torch.device
) -> nn.Module | None:
    """Load and check the teacher, if there is one, and calibrate the objective on its outputs."""
    path = teacher_path(objective.spec, layout)
    if path is None:
        return None
    module = importlib.import_module(TEACHER)
    teacher: nn.Module = module.prepare_teacher(path, objective, classes, batches, device)
    return teacher


def teacher_path(spec: TrainingSpec, layout: Layout) -> Path | None:
    """Return the path of the teacher's weights, if there is a teacher."""
    teacher = spec.teacher
    return None if teacher is None else layout.weights(teacher.experiment, teacher.split, teacher.seed)


# Training


def prepare_torch(hardware: Hardware, device: torch.device) -> None:
    """Set the thread count and enable deterministic kernels.

    On the CPU the thread count comes from the configuration, because it determines the summation order.
    """
    if device.type == "cpu":
        torch.set_num_threads(hardware.num_threads)
        torch.use_deterministic_algorithms(True)
    else:
        torch.use_deterministic_algorithms(hardware.deterministic, warn_only=True)
        torch.backends.cudnn.benchmark = not hardware.deterministic
        torch.backends.cuda.matmul.allow_tf32 = True
        torch.backends.cudnn.allow_tf32 = True
    # By default deterministic mode fills every new tensor, which finds bugs but costs time.
    torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]


def _agree_on_precision(precision: str, device: torch.device, ranks: DistContext) -> str:
    """Return the precision that every rank supports. Otherwise DDP would average scaled and unscaled gradients."""
    if device.type != "cuda":
        return "float32"

    name = torch.cuda.get_device_name(device)
    lacks_bfloat16 = autocast_dtype(device, precision) == torch.float16
    if ranks.any(lacks_bfloat16):
        older_gpu = name if lacks_bfloat16 else "the GPU of another rank"
        ranks.log(f"training in float16 with loss scaling, because {older_gpu} has no native bfloat16")
        return "float16"
    if precision == "float32":
        ranks.log(f"training in float32 on {name}; the recipe's `precision: bfloat16` is faster and uses less memory")
    else:
        ranks.log(f"training in {precision} on {name}")
    return precision


def _build_trainer(
    objective: TrainingObjective,
    module: TrainModule,
    teacher: nn.Module | None,
    batches: MicroBatches,
    index: ClipIndex,
    validation: Validation | None,
    runtime: Runtime,
    stage: Stage,
    tracker: str | None,
) -> Trainer:
    """Build this rank's trainer at step 0, with its checkpoints and log."""
    spec = objective.spec
    recipe = spec.recipe
    ranks = runtime.ranks
    output = stage.output.parent

    losses = partial(objective.losses, teacher=teacher)
    if needs_checkpointing(spec.hardware, module, losses, batches, runtime):
        apply_activation_checkpointing(module)
    if recipe.sync_bn and ranks.world_size > 1:
        num_synchronized = batch_norm.synchronize(module)
        ranks.log(f"recipe.sync_bn: synchronized {num_synchronized} BatchNorm layers")

    # Only rank 0 has looked up the job in the ledger.
    version = str(ranks.broadcast_object(stage.record["digest"]))
    origin = {"run": spec.run, "structure": spec.structure, "provenance": with_checksum(stage.record)}
    metadata = _metadata(spec, index, stage)
    checkpoints = Checkpoints(output / "checkpoints", version, recipe.keep_checkpoints, origin, metadata)
    if ranks.is_main:
        claim(checkpoints.folder, checkpoints.digest)
    ranks.barrier()
    log = checkpoints.folder / TRAINING_LOG
    label = f"train {spec.experiment} {spec.split}-{spec.seed}"
    run = RunLogger(spec.model_dump(mode="json"), output / TENSORBOARD, tracker)
    metrics = MetricsLog(recipe, label, runtime.device, log if ranks.is_main else None, run)
    policy = CheckpointPolicy(recipe, checkpoints, writes=ranks.is_main)
    collapse = CollapseMonitor(recipe, objective, index.labels)
    return Trainer(module, losses, batches, index, recipe, spec.seed, runtime, metrics, policy, validation, collapse)


def _run_trainer(
    trainer: Trainer, objective: TrainingObjective, stage: Stage, layout: Layout, checkpoint: Path | None
) -> int:
    """Resume, train and write the weights. Return 0, or ``EXIT_INTERRUPTED`` after a signal."""
    spec = objective.spec
    device = trainer.runtime.device
    ranks = trainer.runtime.ranks
    checkpoints = trainer.policy.checkpoints
    clip_stats = objective.summarize_clips(trainer.batches.clips) if ranks.is_main else {}

    # From here on, a stop signal lets the current step finish and saves a checkpoint.
    with catch_signals(STOP_SIGNALS) as signals:
        trainer.runtime = replace(trainer.runtime, signals=signals)
        trainer.resume(checkpoint)
        if trainer.step:
            ranks.log(f"resuming after step {trainer.step}")
        try:
            has_ended = trainer.run()
        except DivergedError as error:
            # A checkpoint of the failed step itself holds the very weights that have diverged.
            candidates = filter(None, [checkpoint, *checkpoints.paths()])
            earlier = [path for path in candidates if read_header(path).get("step", math.inf) < trainer.step]
            advice = _resume_advice(spec, layout, stage.output, earlier[-1] if earlier else None)
            raise UserError(f"experiment {spec.experiment}: {error}\n{advice}") from error
        except UserError as error:
            raise UserError(f"experiment {spec.experiment}: {error}") from error
        except RuntimeError as error:
            if not gpu_may_be_full(error):
                raise
            raise UserError(memory_message(spec, trainer.batches.plan, error)) from error

        if not has_ended:
            # torchrun and srun end every process when one ends, so none may end before the first has saved.
            ranks.barrier()
            is_saved = checkpoints.path(trainer.step).is_file()
            resume_point = "there" if is_saved else "the last good checkpoint, or from the beginning without one"
            ranks.log(f"stopped after step {trainer.step}; the same command resumes from {resume_point}")
            return EXIT_INTERRUPTED

        cpu_seconds = float(ranks.sum(torch.tensor(trainer.cpu_seconds, device=device)))
        ranks.on_main(partial(_save_trained, trainer, spec, stage, clip_stats, cpu_seconds), device)
    return 0


def _resume_advice(spec: TrainingSpec, layout: Layout, weights: Path, checkpoint: Path | None) -> str:
    """Name the last good checkpoint of a diverged training, with the command that continues it at a lower rate."""
    if checkpoint is None:
        return "There is no checkpoint from before that step, so a lower learning rate starts the training again."
    if weights != layout.weights(spec.experiment, spec.split, spec.seed):
        # The workflow does not know a one-off training of `flowdistill train`.
        return f"The last good checkpoint is {checkpoint}. To start from its weights, set `init_from` to that path."

    lr_scale = (spec.resume.lr_scale if spec.resume else 1.0) / 10
    entry = json.dumps({"path": str(checkpoint), "lr_scale": lr_scale}, separators=(",", ":"))
    # The setting comes last, so that it replaces the one from an earlier divergence.
    setting = shlex.quote(f"resume.{spec.run}={entry}")
    return (
        "To continue from the last good checkpoint at a tenth of the learning rate, run this command, with your "
        f"--profile on a cluster:\n  {suggest('run', spec.experiment)} --set {setting}\n"
        "Later runs need the same setting, so add it to `resume` in your configuration (docs/models.md)."
    )


# Weights


def _reuse_weights(
    stage: Stage, spec: TrainingSpec, layout: Layout, indexes: Mapping[str, ClipIndex], device: torch.device
) -> bool:
    """Set the training's provenance, and return whether matching weights already exist."""
    parameters = spec.identity | {name: index.digest for name, index in indexes.items()}
    inputs: dict[Path | str, str] = {label: file_digest(path) for label, path in backbone_files(spec.model).items()}
    paths = [teacher_path(spec, layout), *start_paths(spec, layout).values(), *further_starts(spec, layout).values()]
    for path in filter(None, paths):
        if not path.is_file():
            raise UserError(f"{path} is missing: the experiment that makes it has to be trained first")
        inputs[path] = artifact_digest(path)

    versions = torch_versions(device.type)
    versions |= distribution_versions(["numpy", "simplejpeg", "opencv-contrib-python-headless"])
    summary = layout.summary(spec.dataset)
    shards = {name: value for index in indexes.values() for name, value in index.inputs.items()}
    return stage.reuse(parameters, inputs, versions, shards | {summary: artifact_digest(summary)})


def _save_trained(
    trainer: Trainer, spec: TrainingSpec, stage: Stage, clip_stats: dict[str, Any], cpu_seconds: float
) -> None:
    """Finalize the trained model, write it with its measurements, and delete the checkpoints."""
    runtime = trainer.runtime
    network = trainer.final_network()
    seconds = trainer.times.summary()
    measurements = {
        "seconds": seconds,
        "training_seconds": round(trainer.elapsed, 3),
        "device": str(runtime.device),
        "processes": runtime.ranks.world_size,
        "peak_gigabytes": round(peak_gigabytes(runtime.device), 3),
        "cpu_seconds": round(cpu_seconds, 2),
    }
    _finish(stage, network, bytes(trainer.metrics.content), spec, trainer.index, clip_stats, measurements)
    logger.info(f"time in this run: {format_phase_times(seconds)}")
    trainer.policy.checkpoints.delete()


def _save_untrained(spec: TrainingSpec, layout: Layout, index: ClipIndex, stage: Stage, ranks: DistContext) -> None:
    """Write the initial weights as the result of a recipe with 0 steps."""
    classes = _pretrained_classes(spec, layout, index.classes)
    network = first_network(spec, layout, classes, ranks)
    # Evaluation looks up labels by name, so the weights store the dataset's spelling.
    for name, logit in match_classes(index.classes, classes).items():
        classes[logit] = name
    _finish(stage, network, b"", spec, replace(index, classes=tuple(classes)), {}, {})


def _pretrained_classes(spec: TrainingSpec, layout: Layout, classes: Sequence[str]) -> list[str]:
    """Return the classes of a model that is evaluated without training.

    If the dataset has only some of the pretrained classes, the model keeps its whole classifier. Dropping the other
    logits would make the task easier, and the accuracy could no longer be compared with the published one.
    """
    for path in start_paths(spec, layout).values():
        pretrained = read_metadata(path).get("config", {}).get("classes") or []
        if len(match_classes(classes, pretrained)) == len(classes):
            return list(pretrained)
    return list(classes)


def _metadata(spec: TrainingSpec, index: ClipIndex, stage: Stage) -> dict[str, Any]:
    """Describe a model and its training, for its weights file and its checkpoints."""
    config = InferenceConfig.from_training(spec, index.classes, index.frame_format)

    # The stored frames may have been resampled, so only the manifest knows the frame rates of the videos.
    layout = Layout.above(stage.output)
    manifest = layout.manifest(spec.dataset) if layout else None
    original = summarize_manifest(manifest, spec.split) if manifest and manifest.is_file() else {}
    return {
        "specification": spec.model_dump(mode="json"),
        "config": config.model_dump(mode="json"),
        "training_clips": original | summarize_index(index),
    }


def _finish(
    stage: Stage,
    network: nn.Module,
    log: bytes,
    spec: TrainingSpec,
    index: ClipIndex,
    clip_stats: dict[str, Any],
    measurements: dict[str, Any],
) -> None:
    """Write the spec, the log, the weights, which mark the training as finished, and the sidecar."""
    log_path = stage.output.with_name(TRAINING_LOG)
    spec_path = stage.output.with_name(SPECIFICATION)
    write_json(spec_path, spec.model_dump(mode="json"))
    write_bytes(log_path, log)
    metadata = _metadata(spec, index, stage) | {"provenance": stage.record | companion_digests([log_path, spec_path])}
    save_weights(stage.output, network.state_dict(), metadata | clip_stats)
    stage.finish(measurements | clip_stats, [log_path, spec_path])


def format_phase_times(seconds: Mapping[str, float]) -> str:
    """Format the fraction of time spent in each phase."""
    total = sum(seconds.values()) or 1.0
    return ", ".join(f"{name} {value / total:.1%}" for name, value in seconds.items() if value)
