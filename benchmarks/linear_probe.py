"""Does MoDist's linear probe depend on the scale of the features, and is it as good as a tuned logistic regression?

The features come from the encoder of ``modist_demo``, which must be trained already. They are computed once for a few
random clips of each training video, and for the center clip of each validation video. The probe then trains on them
with the objective, optimizer, schedule and batch size of ``modist_ucf101_linear``. The reference is a logistic
regression on standardized features, whose penalty is chosen by cross-validation over the training videos.
"""

import argparse
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import torch
import torch.nn.functional as F
from common import emit, log
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import GridSearchCV, GroupKFold
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.loading.batches import to_model_input
from pipeline_lib.loading.dataset import Batch, ClipReader, TrainingClips
from pipeline_lib.loading.eval_clips import ProtocolClips
from pipeline_lib.models.base import ClipInput, PooledHead, StagedNetwork, VideoNetwork
from pipeline_lib.models.build import load_network, to_device
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.training.inputs import open_train_index, open_val_index
from pipeline_lib.training.optimizers import build_optimizer, learning_rate, set_lr
from pipeline_lib.training.train import build_objective
from pipeline_lib.training.validation import CENTER_CLIP

REPOSITORY = Path(__file__).resolve().parents[1]
CPU = torch.device("cpu")
CLIPS_PER_VIDEO = 6
NUM_CALIBRATION_CLIPS = 256
SCALES = (1, 20)


class Features(NamedTuple):
    """Pooled features (N, C) of N clips, with their labels (N,) and the indices of their videos (N,)."""

    values: torch.Tensor
    labels: torch.Tensor
    videos: torch.Tensor


@torch.no_grad()
def encode(encoder: VideoNetwork, batches: Iterable[Batch]) -> Features:
    """Compute the features of uint8 batches."""
    parts = []
    for batch in batches:
        values = encoder(to_model_input(batch, CPU)["rgb"])
        parts.append((values, batch["labels"], batch["videos"]))
    return Features(*map(torch.cat, zip(*parts, strict=True)))


def demo_features(plan: Plan) -> tuple[Features, Features]:
    """Return the features of the training and the validation videos, sampled as in the demo's own probe."""
    encoder, _ = load_network(plan.layout.weights("modist_demo", 1, 0))
    encoder = to_device(encoder, CPU).eval()
    spec = plan.replicate("modist_demo_linear").training
    sampling = spec.recipe.sampling

    index = open_train_index(spec, plan.layout, build_objective(spec))
    clips = TrainingClips(ClipReader(index, ["rgb"]), sampling, seed=0, horizontal_flip=False)
    samples = torch.arange(CLIPS_PER_VIDEO * len(index)).split(32)
    train = encode(encoder, (clips.__getitems__(batch.tolist()) for batch in samples))

    index = open_val_index(spec, plan.layout)
    center_clips = ProtocolClips(index, CENTER_CLIP, sampling, ["rgb"])
    validation = encode(encoder, map(center_clips.__getitems__, center_clips.reads()))
    labels = torch.tensor([index.labels[video][0] for video in validation.videos.tolist()])
    return train, validation._replace(labels=labels)


def probe_accuracy(spec: TrainingSpec, train: Features, validation: Features, scale: float) -> float:
    """Train the spec's probe on features that are multiplied by ``scale``, and return its top-1 accuracy in percent."""
    torch.manual_seed(0)
    recipe = spec.recipe
    width = train.values.shape[1]
    num_classes = int(train.labels.max()) + 1
    network = StagedNetwork({}, PooledHead(width, num_classes, recipe.dropout), ClipInput(width), num_classes)
    probe = build_objective(spec).attach(network).train()
    network.head.fc[0].fit(scale * train.values[:NUM_CALIBRATION_CLIPS])
    optimizer = build_optimizer(probe, recipe.optimizer, recipe.schedule.lr)

    for step in range(recipe.steps):
        batch = torch.randint(len(train.values), (recipe.global_batch_size,))
        logits = network.head(scale * train.values[batch])
        optimizer.zero_grad()
        F.cross_entropy(logits, train.labels[batch]).backward()
        set_lr(optimizer, learning_rate(recipe.schedule, step, recipe.steps))
        optimizer.step()

    predictions = probe.finished().eval().head(scale * validation.values).argmax(dim=1)
    return 100 * (predictions == validation.labels).float().mean().item()


def tuned_accuracy(train: Features, validation: Features) -> float:
    """Return the top-1 accuracy of the best logistic regression in percent."""
    model = make_pipeline(StandardScaler(), LogisticRegression(max_iter=1000))
    search = GridSearchCV(model, {"logisticregression__C": [0.01, 0.1, 1, 10, 100]}, cv=GroupKFold(3))
    search.fit(train.values.numpy(), train.labels.numpy(), groups=train.videos.numpy())
    log(f"logistic regression: {search.best_params_}")
    return 100 * search.score(validation.values.numpy(), validation.labels.numpy())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("output", type=Path, help="the output root in which modist_demo was trained")
    options = parser.parse_args()
    torch.set_num_threads(1)
    plan = load_plan(REPOSITORY, [], {"output": str(options.output)})
    train, validation = demo_features(plan)

    spec = plan.replicate("modist_ucf101_linear").training
    accuracies = {}
    for scale in SCALES:
        accuracies[scale] = round(probe_accuracy(spec, train, validation, scale), 1)
        log(f"features × {scale}: {accuracies[scale]}%")
    reference = round(tuned_accuracy(train, validation), 1)

    conditions = {"top1_by_scale": accuracies, "validation_videos": len(validation.labels)}
    emit("linear_probe_top1", min(accuracies.values()), "%", reference, conditions=conditions)


if __name__ == "__main__":
    main()
