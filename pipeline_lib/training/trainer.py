"""The training loop, shared by all objectives."""

import json
import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias, cast

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from pipeline_lib.artifacts.checkpoint_files import read_provenance
from pipeline_lib.config.training import Recipe
from pipeline_lib.loading.batches import to_model_input
from pipeline_lib.loading.dataset import Batch
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.loading.sampling import DROPOUT, generator
from pipeline_lib.models import batch_norm
from pipeline_lib.models.build import autocast
from pipeline_lib.objectives.base import Forward, Outputs, TrainModule
from pipeline_lib.training.checkpoints import CheckpointPolicy
from pipeline_lib.training.collapse import CollapseMonitor
from pipeline_lib.training.inputs import MicroBatches, Part
from pipeline_lib.training.metrics_log import MetricsLog, PhaseTimes, cpu_seconds
from pipeline_lib.training.optimizers import (
    DivergedError,
    SkippedSteps,
    averaged,
    build_optimizer,
    divergence_advice,
    learning_rate,
    scaled,
    set_lr,
)
from pipeline_lib.training.validation import Validation
from pipeline_lib.utils.distributed import DistContext
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

Losses: TypeAlias = Callable[[Forward, Outputs], Outputs]
"""An objective's ``losses``, with its teacher already bound."""


@dataclass(frozen=True)
class Runtime:
    """Execution environment of a training process.

    ``precision`` is the same on all ranks, and ``signals`` collects the signals that ask this rank to stop.
    """

    device: torch.device
    ranks: DistContext
    precision: str
    compile: bool
    signals: list[int]


class _StepOutcome(NamedTuple):
    """A step's result over all ranks. ``not_finite`` is "loss" or "gradient" if the step must be skipped."""

    mean_losses: dict[str, Tensor]
    grad_norm: Tensor
    not_finite: str | None
    stop: bool


def _scoring(record: Mapping[str, Any]) -> list[Any]:
    """Return the data and settings in a training's provenance that determine the scores of its checkpoints."""
    if not record:
        return []
    parameters = record["parameters"]
    recipe = parameters["recipe"]
    if "validation" in parameters:
        return [parameters["validation"], recipe.get("sampling"), recipe.get("validation_videos")]
    return [parameters["clips"], recipe.get("sampling"), parameters["objective"], parameters.get("teacher")]


class _ModelWithLoss(nn.Module):
    """A model that returns its losses.

    DDP expects one forward call per backward pass, while an objective may call the model several times.
    """

    def __init__(self, model: Forward, losses: Losses) -> None:
        super().__init__()
        self.model = model
        self.losses = losses

    def forward(self, batch: Outputs) -> Outputs:
        return self.losses(self.model, batch)


@dataclass(eq=False)
class Trainer:
    """Training loop with gradient accumulation, DDP, mixed precision, EMA, validation and checkpointing.

    All randomness (clip sampling, augmentation and torch's RNG, which is reseeded before each forward pass) is a
    function of (seed, step, micro-batch). Checkpoints therefore need no RNG state, and a resumed run sees the same
    random numbers as an uninterrupted one, even with a different world size as long as the micro-batches stay the same.

    ``module`` must already be on its device. ``index`` is only used to name videos in error messages.
    """

    module: TrainModule
    losses: Losses
    batches: MicroBatches
    index: ClipIndex
    recipe: Recipe
    seed: int
    runtime: Runtime
    metrics: MetricsLog
    policy: CheckpointPolicy
    validation: Validation | None
    collapse: CollapseMonitor

    def __post_init__(self) -> None:
        module = self.module
        recipe = self.recipe
        self.step = 0
        """Number of completed steps."""
        model = torch.compile(module) if self.runtime.compile else module
        self._model: nn.Module = _ModelWithLoss(model, self.losses)
        if self.runtime.ranks.world_size > 1:
            # Layers after the last endpoint that the loss reads get no gradient.
            self._model = DistributedDataParallel(self._model, find_unused_parameters=True)

        self.weights = [parameter for parameter in module.parameters() if parameter.requires_grad]
        self.schedule = scaled(recipe.schedule, recipe.global_batch_size)
        self.optimizer = build_optimizer(module, recipe.optimizer, self.schedule.lr)
        is_float16 = self.runtime.precision == "float16"
        self.scaler = torch.amp.GradScaler(self.runtime.device.type, enabled=is_float16)
        self.average = None if recipe.ema_decay is None else averaged(module, recipe.ema_decay)
        self.skipped = SkippedSteps(module, recipe.max_skipped_steps, may_overflow=is_float16)
        self.times = PhaseTimes(self.runtime.device)
        self._start_time = time.monotonic()
        self._cpu_origin = cpu_seconds()

    def run(self) -> bool:
        """Train until the last step and return True. On a stop signal, save a checkpoint and return False."""
        self._stop_if_collapsed()

        num_steps = self.recipe.num_steps
        self.module.train()
        batches = self.batches.of_rank(self.runtime.ranks.rank, self.step, num_steps)
        with self.metrics.open(self.step):
            while self.step < num_steps:
                lr = learning_rate(self.schedule, self.step, num_steps)
                stop = self._train_step(batches, lr)
                self.step += 1
                self.metrics.step_done(self.step, lr, self.times.seconds["data"])
                self.collapse.step_done(self.step)

                validated = self._validate()
                if stop or validated or self.collapse.must_stop or self.policy.is_due(self.step):
                    self._save()
                self._stop_if_collapsed()
                if stop and self.step < num_steps:
                    return False

        if self.skipped.count >= num_steps:
            raise UserError(
                "the weights were never updated, because the loss or the gradient was not finite in any step. "
                f"Check the data and the initial weights.{self._float16_advice}"
            )
        return True

    def _stop_if_collapsed(self) -> None:
        if not self.collapse.must_stop:
            return
        # torchrun ends all ranks when one fails, so wait until rank 0 has saved.
        self.runtime.ranks.barrier()
        raise UserError(
            f"the training has collapsed: {self.collapse.symptom}. Its checkpoint is kept in "
            f"{self.policy.checkpoints.folder}. Check the data and the learning rate, or set "
            "recipe.stop_on_collapse: false to resume from there."
        )

    def _train_step(self, batches: Iterator[Batch], lr: float) -> bool:
        """Run one optimizer step. Return True if any rank received a stop signal."""
        ranks = self.runtime.ranks
        set_lr(self.optimizer, lr)
        self.skipped.remember()
        self.module.begin_step()

        outcome, videos = self._compute_gradients(batches)
        # GradScaler finds its scale by overflowing. Skipping those steps could leave a short training without updates.
        while outcome.not_finite == "gradient" and self.scaler.get_scale() > 1:
            ranks.log(f"step {self.step} overflowed in float16: repeating it with half the loss scale")
            self.scaler.update()
            self.optimizer.zero_grad(set_to_none=True)
            self.skipped.restore()
            outcome, videos = self._compute_gradients(self.batches.of_step(ranks.rank, self.step))

        with self.times.phase("optimizer"):
            if outcome.not_finite is None:
                self._update(outcome.mean_losses, outcome.grad_norm)
            elif not self.skipped.undo():
                raise self._not_finite_error(outcome.not_finite, videos)
            self.scaler.update()
            self.optimizer.zero_grad(set_to_none=True)
        return outcome.stop

    def _compute_gradients(self, batches: Iterator[Batch]) -> tuple[_StepOutcome, list[Tensor]]:
        """Compute a step's unscaled gradients. Return its outcome, and the videos of this rank's micro-batches."""
        plan = self.batches.plan
        sums: dict[str, torch.Tensor] = {}
        videos: list[torch.Tensor] = []
        for part in plan.parts[self.runtime.ranks.rank]:
            with self.times.phase("data"):
                raw_batch = next(batches)
            with self.times.phase("forward"):
                batch = to_model_input(raw_batch, self.runtime.device)
            videos.append(raw_batch["videos"])
            for name, value in self._accumulate(batch, part).items():
                value = value.detach().double() * plan.weight(part)
                sums[name] = sums[name] + value if name in sums else value

        self.scaler.unscale_(self.optimizer)
        with self.times.phase("communication"):
            return self._reduce(sums), videos

    def _accumulate(self, batch: Outputs, part: Part) -> Outputs:
        """Add a micro-batch's share of the step's gradients, and return its losses."""
        plan = self.batches.plan
        # DDP divides the gradients by the world size.
        weight_per_rank = plan.total_weight / plan.world_size
        torch.manual_seed(int(generator(self.seed, DROPOUT, self.step, part.number).integers(2**62)))

        with self._gradient_sync(part):
            with self.times.phase("forward"):
                losses = self._forward(batch)
            with self.times.phase("backward"):
                loss = losses["total"] * plan.weight(part) / weight_per_rank
                torch.autograd.backward(self.scaler.scale(loss))
        return losses

    def _gradient_sync(self, part: Part) -> AbstractContextManager[None]:
        """Return a context in which DDP reduces the gradients only if this is the rank's last micro-batch."""
        is_last = part == self.batches.plan.parts[self.runtime.ranks.rank][-1]
        if isinstance(self._model, DistributedDataParallel) and not is_last:
            return self._model.no_sync()
        return nullcontext()

    def _forward(self, batch: Outputs) -> Outputs:
        with autocast(self.runtime.device, self.runtime.precision):
            return cast(Outputs, self._model(batch))

    def _reduce(self, sums: dict[str, torch.Tensor]) -> _StepOutcome:
        """Average the losses over all ranks, and agree on whether to skip the step and whether to stop."""
        names = sorted(sums)
        losses = torch.stack([sums[name] for name in names])
        grad_norm = nn.utils.get_total_norm([weight.grad for weight in self.weights if weight.grad is not None])
        num_signals = losses.new_full((1,), len(self.runtime.signals))

        # A single tensor needs only one collective and one host synchronization.
        totals = self.runtime.ranks.sum(torch.cat([losses, grad_norm.to(losses)[None], num_signals]))
        *loss_sums, norm_sum, signal_sum = totals.tolist()

        means = dict(zip(names, totals[: len(names)] / self.batches.plan.total_weight, strict=True))
        not_finite = None
        if not all(map(math.isfinite, loss_sums)):
            not_finite = "loss"
        elif not math.isfinite(norm_sum):
            not_finite = "gradient"
        return _StepOutcome(means, grad_norm, not_finite, stop=signal_sum > 0)

    def _update(self, means: dict[str, torch.Tensor], grad_norm: Tensor) -> None:
        """Clip gradients, step the optimizer, run the objective's hook, update the EMA and log the losses."""
        if self.recipe.optimizer.max_grad_norm is not None:
            nn.utils.clip_grads_with_norm_(self.weights, self.recipe.optimizer.max_grad_norm, grad_norm)
        self.optimizer.step()
        self.module.end_step(self.runtime.ranks)
        if self.average is not None:
            self.average.update_parameters(self.module)

        means = means | {"grad_norm": grad_norm.double()}
        self.metrics.losses.add(means)
        self.collapse.meter.add(means)
        self.policy.losses.add({"total": means["total"]})

    def _not_finite_error(self, quantity: str, videos: list[torch.Tensor]) -> DivergedError:
        ids = ", ".join(self.index.ids[row] for row in torch.cat(videos).tolist())
        return DivergedError(
            f"the {quantity} is not finite at step {self.step} (recipe.max_skipped_steps: {self.skipped.allowed}). "
            f"Clips of the step are from {ids}. {divergence_advice(self.recipe)}, or inspect those videos. With a "
            f"higher max_skipped_steps, training resumes from its last checkpoint.{self._float16_advice}"
        )

    @property
    def _float16_advice(self) -> str:
        return " If the model overflows in float16, set recipe.precision: float32." if self.scaler.is_enabled() else ""

    def _validate(self) -> bool:
        """Validate if due. Return True if the result takes part in model selection."""
        if self.validation is None or self.step not in self.validation.steps:
            return False
        module = self.eval_module
        # Switch modes on the wrapper, which knows which submodules must stay in eval mode during training.
        was_training = module.training
        module.eval()
        # All ranks evaluate with rank 0's BatchNorm statistics, because those are the ones saved.
        self.runtime.ranks.share(module.buffers())
        with self.times.phase("validation"):
            values = self.validation.run(module, self.step, self.runtime.device, self.runtime.precision)
        module.train(was_training)
        self.metrics.validation_done(self.step, values)
        # A monitoring-only curve does not select a model, so it needs no checkpoint.
        return bool(self.recipe.val_every)

    def _save(self) -> None:
        score = None if self.validation is None else self.validation.score
        with self.times.phase("checkpoint"):
            self.policy.save(self.step, self.weights, self.state, score)

    def state(self) -> dict[str, Any]:
        """Return the state needed to resume, except for the scores tracked by ``policy``."""
        return {
            "module": self.module.state_dict(),
            # These are the same tensors as in the module or the average, so torch.save stores them only once.
            "weights": self.eval_module.current_weights(),
            "optimizer": self.optimizer.state_dict(),
            "scaler": self.scaler.state_dict(),
            "average": None if self.average is None else self.average.state_dict(),
            "metrics": self.metrics.state(),
            "collapse": self.collapse.state(),
            "skipped": self.skipped.count,
            "elapsed": self.elapsed,
            "cpu_seconds": self.cpu_seconds,
        }

    def resume(self, start: Path | None = None) -> None:
        """Resume from the latest valid checkpoint or else from ``start``, a checkpoint made with other settings."""
        checkpoint = self.policy.checkpoints.latest()
        if checkpoint is None and start is not None:
            checkpoint = self._adopt(start)
        step = 0 if checkpoint is None else checkpoint[0]
        main_step = self.runtime.ranks.broadcast_object(step)
        if step != main_step:
            folder = self.policy.checkpoints.folder
            raise UserError(
                f"{folder}: the first process reads the checkpoint of step {main_step}, another one that of {step}. "
                "All nodes must see the same files there: give the same command again."
            )
        if checkpoint is None:
            return

        self.step, state = checkpoint
        self.module.load_state_dict(state["module"])
        if self.average is not None:
            self.average.load_state_dict(state["average"])
        self.optimizer.load_state_dict(state["optimizer"])
        # The state is empty if the checkpoint comes from a device that did not train in float16.
        if state["scaler"]:
            self.scaler.load_state_dict(state["scaler"])
        self.metrics.restore(state["metrics"])
        self.policy.restore(state["saving"])
        self.collapse.restore(state["collapse"])
        self.skipped.count = state["skipped"]
        self._start_time -= state["elapsed"]
        self._cpu_origin -= state["cpu_seconds"]

    def _adopt(self, path: Path) -> tuple[int, dict[str, Any]]:
        """Read the step and state of a checkpoint that was made with other settings, and adapt it to this recipe."""
        checkpoints = self.policy.checkpoints
        checkpoint = replace(checkpoints, digest="").read(path)
        if checkpoint is None:
            raise UserError(f"cannot resume from {path}, because it is missing or corrupt. Choose another checkpoint.")

        step, state = checkpoint
        if json.loads(state["metadata"])["config"]["classes"] != checkpoints.metadata["config"]["classes"]:
            raise UserError(f"cannot resume from {path}, because it has other classes. Use it as `init_from` instead.")
        if step > self.recipe.num_steps:
            raise UserError(f"cannot resume from step {step} of {path}: the recipe has {self.recipe.num_steps} steps.")
        shapes = {name: tensor.shape for name, tensor in self.module.state_dict().items()}
        groups = self.optimizer.state_dict()["param_groups"]
        has_same_groups = [group["params"] for group in groups] == [
            group["params"] for group in state["optimizer"]["param_groups"]
        ]
        if not has_same_groups or shapes != {name: tensor.shape for name, tensor in state["module"].items()}:
            raise UserError(
                f"cannot resume from {path}, because the objective or the optimizer now trains other parameters. Undo "
                "that change, or use the checkpoint as `init_from` instead."
            )

        # The recipe's hyperparameters apply.
        state["optimizer"]["param_groups"] = groups
        state["collapse"]["symptom"] = None

        saving = state["saving"]
        is_comparable = _scoring(read_provenance(path)) == _scoring(checkpoints.origin["provenance"])
        if saving["best"] and not (is_comparable and saving.get("best_weights")):
            saving["best"] = saving["best_weights"] = None
            if self.recipe.final_weights == "best":
                logger.warning(
                    f"warning: the best weights are chosen only among the steps after {step}, because the earlier ones "
                    "were not kept, or were scored on other videos or with other settings"
                )
        return step, state

    @property
    def elapsed(self) -> float:
        """Training time in seconds, including earlier attempts up to their last checkpoint."""
        return time.monotonic() - self._start_time

    @property
    def cpu_seconds(self) -> float:
        """CPU time of this rank and its data loader. For earlier attempts, every rank counts that of rank 0."""
        return cpu_seconds() - self._cpu_origin

    @property
    def eval_module(self) -> TrainModule:
        """The module to validate and export: the EMA if enabled, otherwise the trained module."""
        return self.module if self.average is None else cast(TrainModule, self.average.module)

    def final_network(self) -> nn.Module:
        """Return the model to export, with the best or last weights and PreciseBN as the recipe specifies.

        Call on a single rank, after the others have finished.
        """
        if self.recipe.final_weights == "best":
            self._load_best()
        if self.recipe.precise_bn_batches:
            self._precise_bn()
        return self.eval_module.finished()

    def _load_best(self) -> None:
        if self.policy.best is None or self.policy.best_weights is None:
            logger.warning("no step has been scored: the last weights are kept")
            return
        (self.average or self.module).load_state_dict(self.policy.best_weights)
        logger.info(f"the best weights are those of step {self.policy.best.step}")

    def _precise_bn(self) -> None:
        module = self.eval_module
        # The other ranks only wait, so SyncBatchNorm cannot be used.
        batch_norm.separate(module)
        # Use batches past the last step, which have not contributed to the running statistics.
        batches = self.batches.of_all_ranks(self.recipe.num_steps, self.recipe.precise_bn_batches)

        def forward(batch: Batch) -> None:
            torch.manual_seed(0)
            with autocast(self.runtime.device, self.runtime.precision):
                self.losses(module, to_model_input(batch, self.runtime.device))

        batch_norm.reestimate(module, forward, batches)
