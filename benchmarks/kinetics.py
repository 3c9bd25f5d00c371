"""Test the papers' claims on real clips of Kinetics-400's validation set, with DeepMind's I3D (``rgb_scratch``).

    python benchmarks/kinetics.py accuracy CLIPS OUTPUT
    python benchmarks/kinetics.py decoders CLIPS OUTPUT    # needs the frames that `accuracy` extracts first
    python benchmarks/kinetics.py report CLIPS OUTPUT      # writes the tables of docs/results.md

CLIPS is a folder with ``val.csv``, a part of the official list, and ``videos/``. OUTPUT is the workflow's output root.
We fixed this protocol before the run. Every usable clip counts, and all intervals are at 95%.

1. **Accuracy.** The workflow evaluates the center crop of all frames at 25 fps (``all_frames_250``). The published
   top-1 and top-5 accuracies are 68.4 and 88.0, on the test set of all 400 classes.
2. **The arrow of time** (S3D-G, Table 1). The workflow evaluates the central 32 frames of each clip, forward and
   reversed. The claim holds if the paired interval of the difference in top-1 accuracy contains zero.
3. **Flow decoders** (D3D, Table 1). We cache the frozen features of layer 3A for the central 16 frames of the
   workflow's shards, and keep the three time steps that see no padding. Every third class in alphabetical order is
   held out for testing, and the other clips are also mirrored. The reader, TV-L1, the decoders, the loss and the
   end-point error are the workflow's. Only the optimization differs, because the paper's 100,000 steps need a GPU: each
   decoder takes ``STEPS`` steps of Adam on patches of standardized features, with one seed and the last weights. The
   control is a randomly initialized I3D with the same budget. The claims are that Simple is no better than all zeros,
   that Spatial beats Simple, and that PWC beats Spatial. We test them with paired intervals over the held-out classes.
   In one pilot within the training classes, on 58 and 19 clips, Spatial beat all zeros by 0.32 pixels (standard error
   0.14), so this budget can show an effect. We changed no setting after it.
"""

import argparse
import csv
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
import yaml
from common import log, markdown_table, read_results, update_page
from torch import Tensor

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.config.data import Motion
from pipeline_lib.loading.batches import to_model_input
from pipeline_lib.loading.dataset import ClipReader
from pipeline_lib.loading.sampling import ClipRequest
from pipeline_lib.metrics.intervals import ResampledGroups, difference_of_videos, wilson_interval
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.build import build_network, load_network, to_device
from pipeline_lib.motion.base import create_method
from pipeline_lib.motion.in_memory import JpegFlow, memory_index
from pipeline_lib.objectives.flow_regression import flow_loss
from pipeline_lib.tasks.classification.metrics import VideoResult, evaluate_video
from pipeline_lib.tasks.classification.scores import ScoreFile
from pipeline_lib.tasks.flow_probe.head import DecoderKind, FlowDecoder, flow_length, raw_flow
from pipeline_lib.video.in_memory import JpegVideo
from pipeline_lib.video.shards import Shard

FLOWDISTILL = [sys.executable, "-m", "flowdistill"]
WEIGHTS = Path(os.environ.get("PIPELINE_WEIGHTS", Path(__file__).resolve().parents[2] / "shared" / "weights"))
CPU = torch.device("cpu")

SOURCE = "deepmind/i3d_rgb_scratch"
EXPERIMENT = "i3d_scratch"
DATASET = "kinetics400_validation"
FRAME_FORMAT = "short256_25fps"
TVL1 = Motion(method="tvl1", frame_offset=1, bound=20.0, jpeg_quality=95)

ENDPOINT = "MaxPool_3a_3x3"
RGB_CLIP = ClipRequest(video=0, start=0, num_frames=16, crop=224, short_side=256)
# Step t of layer 3A is centered on frame 2t + 1, and sees 11 frames. Its target is the flow from 2t to 2t + 2.
UNPADDED_STEPS = slice(2, 5)
FLOW_CLIP = replace(RGB_CLIP, start=4, num_frames=6)

NETWORKS = ("pretrained", "random")
PUBLISHED_ERRORS = {"zeros": 2.92, "simple": 2.93, "spatial": 2.34, "pwc": 2.08}
DECODERS: tuple[DecoderKind, ...] = ("simple", "spatial", "pwc")
STEPS = 600
BATCH_SIZE = 16
PATCH = 14
LEARNING_RATE = 1e-3


def run_workflow(clips: Path, output: Path, cores: int) -> None:
    """Evaluate I3D under the three protocols."""
    experiment = {
        "description": "DeepMind's I3D, trained without ImageNet",
        "stage": "train_baseline",
        "dataset": DATASET,
        "frame_format": FRAME_FORMAT,
        "model": {"name": "i3d"},
        "init_from": SOURCE,
        "recipe": "public",
        "overrides": {"sampling": {"num_frames": 64, "short_side": [256, 256], "crop": 224}},
        "protocols": ["all_frames_250", "center_32", "center_32_reversed"],
    }
    center = {"num_clips": 1, "num_frames": 32}
    dataset = {"annotations": {"validation": str(clips / "val.csv")}, "videos": [str(clips / "videos")]}
    config = {
        "output": str(output),
        "hardware": {"device": "cpu"},
        "datasets": {"kinetics400": dataset},
        "protocols": {"center_32": center, "center_32_reversed": center | {"reverse": True}},
        "experiments": {EXPERIMENT: experiment},
        "select": [EXPERIMENT],
    }
    output.mkdir(parents=True, exist_ok=True)
    config_file = output / "accuracy.yaml"
    config_file.write_text(yaml.safe_dump(config), "utf-8")

    if not (output / "imported").exists():
        checkpoint = WEIGHTS / "i3d_rgb_scratch"
        subprocess.run([*FLOWDISTILL, "weights", "import", SOURCE, checkpoint, "--root", output], check=True)
    subprocess.run([*FLOWDISTILL, "run", "evaluate", "--configfile", config_file, "--cores", str(cores)], check=True)


def central_frames(output: Path) -> Iterator[tuple[str, JpegVideo]]:
    """Yield the ID and the central frames of each video in the workflow's shards."""
    for path in sorted(Layout(output).frames(DATASET, FRAME_FORMAT, "000").parent.glob("*.h5")):
        shard = Shard(path)
        for position, video in enumerate(shard.videos):
            start = (video.num_frames - RGB_CLIP.num_frames) // 2
            jpegs = shard.read(position, start, start + RGB_CLIP.num_frames)
            yield video.id, JpegVideo.from_jpegs(list(map(bytes, jpegs)), video.fps, shard.frame_format["fps"])


class Sample(NamedTuple):
    """The cached inputs and targets of one clip. V is 1 for a test clip, and 2 for a clip with its mirror image.

    Attributes:
        label: The name of its class.
        is_test: Whether that class is held out.
        features: float16 (V, 192, 3, 28, 28) for each of ``NETWORKS``.
        flow: float32 (V, 2, 3, 28, 28), TV-L1 in pixels per frame, averaged over each cell of the features' grid.
        pixel_error: The error of all zeros before that averaging, in pixels.
    """

    label: str
    is_test: bool
    features: dict[str, Tensor]
    flow: Tensor
    pixel_error: float


@torch.no_grad()
def compute_sample(reader: ClipReader, networks: dict[str, VideoNetwork], label: str, is_test: bool) -> Sample:
    """Compute the features and the flow of the only video of ``reader``."""
    flips = [False] if is_test else [False, True]
    rgb = to_model_input(reader.read([replace(RGB_CLIP, flip=flip) for flip in flips], ["rgb"]), CPU)["rgb"]
    flow = to_model_input(reader.read([replace(FLOW_CLIP, flip=flip) for flip in flips], ["flow"]), CPU)["flow"]
    flow = flow * TVL1.bound

    features = {}
    for name, network in networks.items():
        features[name] = network.forward_features(rgb, [ENDPOINT])[ENDPOINT][:, :, UNPADDED_STEPS].half()
    pooled_flow = torch.nn.functional.adaptive_avg_pool3d(flow, features["pretrained"].shape[2:])
    return Sample(label, is_test, features, pooled_flow, flow_length(flow).mean().item())


def load_samples(clips: Path, output: Path) -> dict[str, Sample]:
    """Return the sample of each video by its ID, and cache those that are new."""
    with (clips / "val.csv").open(encoding="utf-8") as file:
        labels = {row["youtube_id"]: row["label"] for row in csv.DictReader(file)}
    test_classes = sorted(set(labels.values()))[::3]

    pretrained, config = load_network(Layout(output).imported(SOURCE))
    torch.manual_seed(0)
    random = build_network(config.model, config.num_classes, "rgb").eval()
    networks = {"pretrained": to_device(pretrained, CPU), "random": to_device(random, CPU)}
    method = create_method(TVL1, CPU, num_threads=1)

    cache = output / "decoders"
    cache.mkdir(exist_ok=True)
    samples = {}
    for id, video in central_frames(output):
        path = cache / f"{id}.pt"
        if not path.exists():
            log(f"features and flow of {id}")
            label = labels[id.rsplit("_", 2)[0]]
            reader = ClipReader(memory_index(video, JpegFlow(video, TVL1, method)), ["rgb", "flow"])
            sample = compute_sample(reader, networks, label, label in test_classes)
            torch.save(sample._asdict(), path.with_suffix(".tmp"))
            path.with_suffix(".tmp").replace(path)
        samples[id] = Sample(**torch.load(path))
    return samples


def train_decoder(kind: DecoderKind, features: Tensor, flow: Tensor) -> FlowDecoder:
    """Train a decoder on random patches of features (N, C, T, H, W) and their flow (N, 2, T, H, W)."""
    torch.manual_seed(0)
    rng = np.random.default_rng(0)
    num_clips, num_channels, num_steps, height, width = features.shape
    decoder = to_device(FlowDecoder(kind, num_channels), CPU)
    optimizer = torch.optim.Adam(decoder.parameters())
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, LEARNING_RATE, total_steps=STEPS, pct_start=0.1)

    for _ in range(STEPS):
        corners = rng.integers([num_clips, num_steps, height - PATCH + 1, width - PATCH + 1], size=(BATCH_SIZE, 4))
        patches = [np.s_[clip, :, t : t + 1, y : y + PATCH, x : x + PATCH] for clip, t, y, x in corners]
        inputs = torch.stack([features[patch] for patch in patches])
        targets = torch.stack([flow[patch] for patch in patches])

        loss, _ = flow_loss(decoder(inputs.contiguous(memory_format=torch.channels_last_3d)), targets)
        optimizer.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(decoder.parameters(), 1.0)
        optimizer.step()
        schedule.step()
    return decoder


def decoder_errors(kind: DecoderKind, network: str, train: list[Sample], test: list[Sample]) -> list[float]:
    """Train a decoder on a network's features, and return its end-point error on each test clip, in pixels."""
    features = torch.cat([sample.features[network] for sample in train]).float()
    std, mean = torch.std_mean(features, dim=(0, 2, 3, 4), keepdim=True)
    # A channel that is constant in training stays zero.
    scale = torch.where(std > 0, 1 / std, 0.0)
    decoder = train_decoder(kind, (features - mean) * scale, torch.cat([sample.flow for sample in train]))

    errors = []
    with torch.no_grad():
        for sample in test:
            prediction = raw_flow(decoder((sample.features[network].float() - mean) * scale))
            errors.append(flow_length(prediction - sample.flow).mean().item())
    return errors


def run_decoders(clips: Path, output: Path) -> None:
    """Record the error of all zeros on every clip, and of each decoder on the test clips. A second call resumes."""
    samples = load_samples(clips, output)
    num_videos = read_summary(Layout(output).summary(DATASET)).status["accepted"]
    if len(samples) != num_videos:
        sys.exit(f"The shards have {len(samples)} of {num_videos} videos. Wait until `accuracy` has extracted them.")
    train = [sample for sample in samples.values() if not sample.is_test]
    test = [sample for sample in samples.values() if sample.is_test]

    path = output / "decoders.json"
    results = read_results(path)
    results["labels"] = [sample.label for sample in samples.values()]
    results["is_test"] = [sample.is_test for sample in samples.values()]
    results["zeros"] = [flow_length(sample.flow).mean().item() for sample in samples.values()]
    results["zeros_per_pixel"] = [sample.pixel_error for sample in samples.values()]
    for kind in DECODERS:
        for network in NETWORKS:
            name = f"{kind}_{network}"
            if name not in results:
                log(f"training {name}")
                results[name] = decoder_errors(kind, network, train, test)
            path.write_text(json.dumps(results), "utf-8")


def video_results(output: Path, protocol: str) -> list[VideoResult]:
    """Read the workflow's result for each video, in the order of their IDs."""
    scores = ScoreFile(Layout(output).scores(EXPERIMENT, 1, 0, protocol))
    results = []
    for video, clips in zip(scores.videos, scores.clips(scores.ids), strict=True):
        results.append(evaluate_video(clips.logits, [scores.classes.index(label) for label in video.labels]))
    return results


def format_accuracy(is_correct: list[bool]) -> str:
    """Format an accuracy in percent, with its Wilson interval."""
    low, high = wilson_interval(sum(is_correct), len(is_correct))
    return f"{100 * np.mean(is_correct):.1f} ({100 * low:.1f} to {100 * high:.1f})"


def format_mean(values: np.ndarray, classes: np.ndarray, spec: str) -> str:
    """Format the mean of per-clip values (N,) with its interval over their classes (N,)."""
    groups = ResampledGroups(range(len(values)), classes.tolist())
    mean = difference_of_videos(values[None], np.zeros((1, len(values))), resampled=groups)
    return f"{mean.mean:{spec}} ({mean.low:{spec}} to {mean.high:{spec}})".replace("-", "−")


def accuracy_table(output: Path) -> str:
    """Tabulate the accuracy and the arrow of time."""
    whole = video_results(output, "all_frames_250")
    forward = [result.top1 for result in video_results(output, "center_32")]
    backward = [result.top1 for result in video_results(output, "center_32_reversed")]
    change = difference_of_videos(np.array([backward], float), np.array([forward], float), limit=1.0)
    change_text = f"{100 * change.mean:+.1f} ({100 * change.low:+.1f} to {100 * change.high:+.1f})".replace("-", "−")

    rows = [
        ["top-1", format_accuracy([result.top1 for result in whole]), "68.4"],
        ["top-5", format_accuracy([result.top5 for result in whole]), "88.0"],
        ["top-1 on 32 frames", format_accuracy(forward), ""],
        ["its change in reverse", change_text, "0.0"],
    ]
    return markdown_table([f"{len(whole)} clips", "ours", "published"], rows)


def decoder_table(output: Path) -> str:
    """Tabulate the decoders' errors, and log the paired differences that test the claims."""
    results = {name: np.array(values) for name, values in read_results(output / "decoders.json").items()}
    is_test = results["is_test"]
    classes = results["labels"][is_test]
    zeros = results["zeros"][is_test]
    for name in ("zeros", "zeros_per_pixel"):
        log(f"{name} on all clips: {format_mean(results[name], results['labels'], '.2f')}")

    rows = [["all zeros", f"{zeros.mean():.2f}", "", f"{zeros.mean():.2f}", f"{PUBLISHED_ERRORS['zeros']:.2f}"]]
    previous = zeros
    for kind, label in zip(DECODERS, ("Simple", "Spatial", "PWC"), strict=True):
        errors = results[f"{kind}_pretrained"]
        control = results[f"{kind}_random"]
        change = format_mean(errors - previous, classes, "+.2f")
        rows.append([label, f"{errors.mean():.2f}", change, f"{control.mean():.2f}", f"{PUBLISHED_ERRORS[kind]:.2f}"])
        log(f"{label} minus all zeros: {format_mean(errors - zeros, classes, '+.2f')}")
        log(f"{label} minus its control: {format_mean(errors - control, classes, '+.2f')}")
        previous = errors

    header = [f"EPE, {len(zeros)} clips", "I3D", "minus the row above", "random I3D", "published"]
    return markdown_table(header, rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=["accuracy", "decoders", "report"])
    parser.add_argument("clips", type=Path)
    parser.add_argument("output", type=Path)
    parser.add_argument("--cores", type=int, default=1)
    options = parser.parse_args()
    clips = options.clips.resolve()
    output = options.output.resolve()

    torch.set_num_threads(options.cores)
    if options.part == "accuracy":
        run_workflow(clips, output, options.cores)
    elif options.part == "decoders":
        run_decoders(clips, output)
    else:
        update_page("results.md", "benchmarks/kinetics.py", f"{accuracy_table(output)}\n\n{decoder_table(output)}")


if __name__ == "__main__":
    main()
