"""Load a model from its weights file for inference."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.records import read_metadata
from pipeline_lib.config.base import non_default
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.tasks.base import Forward
from pipeline_lib.training.build_model import autocast, load_network, place
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError


@dataclass(frozen=True)
class TrainedNetwork:
    """A frozen model in eval mode on its device.

    Attributes:
        network: The model, in ``channels_last_3d`` memory format.
        config: Its architecture, classes and preprocessing.
        name: The experiment or pretrained source it came from, for messages and plots.
        device: The device it is on.
    """

    network: VideoNetwork
    config: InferenceConfig
    name: str
    device: torch.device

    @property
    def classes(self) -> tuple[str, ...]:
        """Class names in logit order. Classes without a name are numbered."""
        return self.config.classes or tuple(f"class {label}" for label in range(self.network.num_classes))

    @property
    def sampling(self) -> SamplingConfig:
        """How clips are sampled and resized."""
        assert self.config.sampling is not None
        return self.config.sampling

    def computed(self, forward: Forward) -> Forward:
        """Wrap ``forward`` in inference mode and, on a GPU, in the autocast precision of the training."""

        # Enter the modes per batch: a generator that held them would leak them to its caller.
        def run(batch: dict[str, torch.Tensor]) -> Any:
            with torch.inference_mode(), autocast(self.device, self.config.precision):
                return forward(batch)

        return run


def load_trained(path: Path, device: str = "auto") -> TrainedNetwork:
    """Load trained or imported weights onto a device (``auto``, ``cpu`` or ``cuda``)."""
    network, config = load_network(path)
    metadata = read_metadata(path)
    if config.sampling is None:
        raise UserError(
            f"{path}: its publisher does not document how clips are sampled, so it cannot predict. Fine-tune it by "
            "naming it as the `init_from` of an experiment (docs/models.md)."
        )
    name = metadata.get("source") or metadata.get("specification", {}).get("experiment") or path.stem
    torch_device = choose_device(device)
    return TrainedNetwork(place(network, torch_device), config, name, torch_device)


def load_run(layout: Layout, spec: TrainingSpec) -> TrainedNetwork:
    """Load the model of a run, and make CPU inference bitwise reproducible for this process."""
    path = layout.weights(spec.experiment, str(spec.split), str(spec.seed))
    trained = load_trained(path, spec.hardware.device)
    expected = {"experiment": spec.experiment, "split": spec.split, "seed": spec.seed}
    saved = expected | read_metadata(path).get("specification", {})
    is_same_model = non_default(trained.config.model) == non_default(spec.model)
    if not is_same_model or any(saved[key] != value for key, value in expected.items()):
        raise UserError(
            f"{path} holds {saved['experiment']} {saved['split']}-{saved['seed']} ({trained.config.model.name}), not "
            f"{spec.experiment} {spec.split}-{spec.seed} ({spec.model.name}): train it again."
        )
    if trained.device.type == "cpu":
        # The thread count determines the order of float sums, and so the last bits.
        torch.set_num_threads(spec.hardware.num_threads)
        # Equivalent to `use_deterministic_algorithms(True)`, but does not import the compiler, which takes seconds.
        torch.set_deterministic_debug_mode("error")
        # Deterministic mode fills every new tensor by default, which is slow.
        torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
    return trained
