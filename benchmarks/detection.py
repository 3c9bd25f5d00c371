"""Detectors on JHMDB's first split: which start helps, what inexact boxes cost, and how fast detectors are.

A network of a quarter of the width learns JHMDB's 21 actions from whole clips. Detectors then start from it and from
random weights, with the same recipe, and are evaluated on the annotated boxes and on the same boxes with moved sides.
``--starts random labels distilled`` adds a network that flow has taught, which needs the flow of all clips;
``--persons FILE`` evaluates them on the boxes that a person detector has found too. The
published rows start from Kinetics-400 with whole networks and find their boxes themselves, so they stand here for the
distance, not for a comparison. Everything runs through the workflow, and what is finished is not done again.

``--memory`` measures something else, and needs no data: a detector's inference memory for a clip of 8 whole frames
of 256×455 pixels.
"""

import argparse
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import yaml
from common import emit, log

REPOSITORY = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(REPOSITORY))

from pipeline_lib.artifacts.layout import Layout  # noqa: E402
from pipeline_lib.artifacts.stage import read_sidecar  # noqa: E402
from pipeline_lib.tasks.files import read_metrics  # noqa: E402

BATCH = 12
STARTS = ("random", "labels", "distilled")
PUBLISHED = {"Kalogeiton et al. 2017": 65.7, "Faster R-CNN + I3D": 73.2, "Faster R-CNN + S3D-G": 75.2}
"""S3D-G (Xie et al. 2018), Table 6: frame-mAP on JHMDB, mean of three splits, RGB and flow, percent."""
PROTOCOLS = {"annotated": "annotated boxes", "moved": "moved boxes"}
PERSONS = {"persons": "detected people"}
NETWORKS = {
    "modist_r50": ({"dilated_res5": True}, "res5"),
    "s3dg_slim": ({}, "Mixed_4f"),
}
"""Whole networks of the papers, and what their heads read."""


def protocols(options: argparse.Namespace) -> dict[str, str]:
    """Map each evaluation protocol's name to its description."""
    return PROTOCOLS | (PERSONS if options.persons else {})


def experiments(options: argparse.Namespace) -> dict[str, Any]:
    """The networks of whole clips, and the detectors that start from them."""
    common = {
        "dataset": "jhmdb",
        "frame_format": "short112_native",
        "model": {"name": "s3dg_slim", "options": {"depth_multiplier": 0.25}},
    }
    clips = common | {"recipe": "jhmdb_clips", "protocols": ["two_clips"]}
    flow = {"modality": "flow", "motion": "tvl1_short", "stage": "train_teacher"}
    taught = {
        "teacher": "jhmdb_flow",
        "objective": {"name": "distillation", "endpoint": "Mixed_4f", "distill_weight": 100.0},
    }
    entries: dict[str, Any] = {
        "jhmdb_flow": clips | flow | {"description": "Temporal stream, the teacher"},
        "jhmdb_labels": clips | {"stage": "train_baseline", "description": "Spatial stream, labels alone"},
        "jhmdb_distilled": clips | taught | {"stage": "distill", "description": "Spatial stream, distilled"},
    }
    detector = {"stage": "finetune", "recipe": "jhmdb_boxes", "protocols": list(protocols(options))}
    head = {"objective": {"name": "detection", "endpoint": "Mixed_4f", "activation": "softmax"}}
    for start in options.starts:
        source = start if start == "random" else f"jhmdb_{start}"
        told = {"init_from": source, "description": f"Detector, start: {start}"}
        entries[f"jhmdb_{start}_boxes"] = common | detector | head | told
    return entries


def overlay(options: argparse.Namespace) -> dict[str, Any]:
    """The configuration that lies over the project's."""
    recipe: dict[str, Any] = {
        "source": "chosen for two CPU cores",
        "optimizer": {"name": "sgd", "momentum": 0.9, "weight_decay": 1.0e-7},
        "global_batch_size": BATCH,
        "batch_norm_momentum": 0.1,
        "precise_bn_batches": 20,
        "save_every": 100,
        "val_every": 0,
    }
    sampling = {"num_frames": 8, "stride": 2, "pad_mode": "clamp", "crop": 96, "short_side": [112, 112]}

    def schedule(steps: int, rate: float) -> dict[str, Any]:
        return {"steps": steps, "schedule": {"name": "step", "lr": rate, "milestones": [steps * 4 // 5]}}

    proposals: dict[str, Any] = {"moved": {"source": "jittered", "shift": 0.2}}
    if options.persons:
        proposals["persons"] = {"source": "file", "path": str(options.persons.absolute())}
    protocol = {"num_clips": options.keyframes or "all_frames", "evaluator": "act"}
    return {
        "output": str(options.output.absolute()),
        "datasets": {
            "jhmdb": {
                "annotations": {"boxes": str((options.jhmdb / "annotations" / "JHMDB-GT.pkl").absolute())},
                "videos": [str((options.jhmdb / "videos").absolute())],
                "num_shards": 4,
                "probe": "headers",
                **(
                    {}
                    if options.videos is None
                    else {"filter": {"total": dict.fromkeys(("train", "validation"), options.videos)}}
                ),
            }
        },
        "frame_formats": {"short112_native": {"short_side": 112}},
        # A third of the default's work; frames are small.
        "motions": {"tvl1_short": {"method": "tvl1", "parameters": {"num_warps": 3, "iterations": 20}}},
        "proposals": proposals,
        "protocols": {"annotated": protocol} | {name: protocol | {"proposals": name} for name in proposals},
        "recipes": {
            "jhmdb_clips": recipe | schedule(options.clip_steps, 0.03) | {"sampling": sampling},
            "jhmdb_boxes": recipe | schedule(options.steps, 0.03) | {"sampling": sampling},
        },
        "experiments": experiments(options),
    }


def decoding(configuration: Path, experiment: str, num_videos: int = 12) -> tuple[float, float]:
    """Return one process's evaluation speed in keyframes/s, and the fraction of its time spent decoding."""
    from pipeline_lib.evaluation.evaluate import Evaluator
    from pipeline_lib.loading.batches import to_model_input
    from pipeline_lib.orchestration.plan import load_plan

    plan = load_plan(REPOSITORY, [configuration])
    spec = plan.replicate(experiment, "1", "0").evaluation("annotated")
    run = Evaluator(spec, plan.layout.root, 0)
    index, modality = run.index("validation"), spec.training.modality
    sampling = spec.training.recipe.sampling
    rows = range(min(num_videos, len(index)))
    clips = run.task.clips(index, spec.protocol, sampling, [modality], rows)
    forward = run.task.forward(run.trained.network, modality)
    count, decoded, began = 0, 0.0, time.perf_counter()
    loader = iter(clips.loader(0, run.trained.device, lambda _: False))
    while True:
        start = time.perf_counter()
        item = next(loader, None)
        decoded += time.perf_counter() - start
        if item is None:
            break
        indices, batch = item
        forward(to_model_input(batch, run.trained.device))
        count += len(indices)
    whole = time.perf_counter() - began
    return count / whole, decoded / whole


def memory() -> None:
    """Print each model's inference memory for 8 whole frames of 256×455 pixels, with 10 boxes."""
    import torch

    from pipeline_lib.config.detection import Detection
    from pipeline_lib.config.models import ModelConfig
    from pipeline_lib.models.build import build_network
    from pipeline_lib.tasks.detection.rcnn_head import detect
    from pipeline_lib.tasks.detection.roi_head import RoIHead
    from pipeline_lib.training.metrics_log import peak_gigabytes

    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    peaks = {}
    # The peak of a process never falls: the smaller network comes first.
    for name, (options, endpoint) in sorted(NETWORKS.items(), reverse=True):
        network = build_network(ModelConfig(name=name, options=options), 80, "rgb")
        network.aux_head = RoIHead(network, Detection(endpoint=endpoint), 80, 0.0)
        network.to(device).eval()
        before = peak_gigabytes(device)
        boxes = torch.tensor([[0.0, 20.0 * index, 30.0, 20.0 * index + 90.0, 250.0] for index in range(10)])
        with torch.inference_mode():
            clip = torch.zeros(1, 3, 8, 256, 455).to(memory_format=torch.channels_last_3d)
            detect(network, clip.to(device), boxes.to(device))
        peaks[name] = peak_gigabytes(device)
        log(f"{name}: {peaks[name]:.2f} GiB at most, {before:.2f} GiB before the clip")
    conditions = {"frames": 8, "height": 256, "width": 455, "device": str(device)}
    emit("detector_memory", max(peaks.values()), "GiB", None, higher_is_better=False, conditions=conditions)


def show(layout: Layout, options: argparse.Namespace) -> dict[str, Any]:
    """Print the figures of all detectors; returns them by start and protocol."""
    results = {}
    log("JHMDB, split 1, by ACT's rules, percent: frame-mAP and its interval, video-mAP at 0.5, a guess")
    for start in options.starts:
        for protocol, words in protocols(options).items():
            record = read_metrics(layout.metrics(f"jhmdb_{start}_boxes", "1", "0", protocol))
            metrics = results[start, protocol] = {name: 100 * value for name, value in record["metrics"].items()}
            ends = [metrics.get(f"frame_map_interval_{end}") for end in ("low", "high")]
            interval = "one video" if None in ends else f"{ends[0]:.1f} … {ends[1]:.1f}"
            tubes = f"{metrics['video_map']:.1f}" if "video_map" in metrics else "–"
            log(
                f"  {start:<10} {words:<16} {metrics['frame_map']:5.1f} ({interval})  {tubes:>5}  "
                f"{metrics['class_fraction']:.1f}"
            )
    log("Published frame-mAP, from Kinetics-400, whole networks, own boxes, three splits:")
    for name, value in PUBLISHED.items():
        log(f"  {name:<24} {value:.1f}")
    return results


def main() -> None:
    """Run the workflow and print the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("jhmdb", type=Path, nargs="?", help="folder with videos/ and annotations/JHMDB-GT.pkl")
    parser.add_argument("--memory", action="store_true", help="measure memory alone")
    parser.add_argument("--output", type=Path, default=Path("output-jhmdb"), help="output root")
    parser.add_argument("--starts", nargs="+", choices=STARTS, default=list(STARTS[:2]), help="of the detectors")
    parser.add_argument("--steps", type=int, default=400, help="of each detector")
    parser.add_argument("--clip-steps", type=int, default=600, help="of each network of whole clips")
    parser.add_argument("--persons", type=Path, help="boxes of a person detector: a file as docs/detection.md has it")
    parser.add_argument(
        "--keyframes", type=int, help="number of keyframes to evaluate per clip; all are needed for tubes"
    )
    parser.add_argument("--videos", type=int, help="use only so many clips of each list, to try this")
    parser.add_argument("--cores", type=int, default=2)
    options = parser.parse_args()
    if options.memory:
        memory()
        return
    if options.jhmdb is None:
        parser.error("name JHMDB's folder, or --memory")
    options.output.mkdir(parents=True, exist_ok=True)
    configuration = options.output / "jhmdb.yaml"
    configuration.write_text(yaml.safe_dump(overlay(options), sort_keys=False))
    layout = Layout(options.output.absolute())
    names = [f"jhmdb_{start}_boxes" for start in options.starts]
    wanted = [str(layout.metrics(name, "1", "0", protocol)) for name in names for protocol in protocols(options)]
    command = [sys.executable, "-m", "snakemake", "--cores", str(options.cores), "--configfile", str(configuration)]
    subprocess.run([*command, "--", *wanted], cwd=REPOSITORY, check=True)
    peaks = show(layout, options)

    trained = read_sidecar(layout.weights(names[0], "1", "0"))["figures"]
    clips = options.steps * BATCH / trained["training_seconds"]
    waited = trained["seconds"]["data"] / sum(trained["seconds"].values())
    keyframes_per_second, decoded = decoding(configuration, names[0])
    log(f"Training: {clips:.1f} keyframes/s, {waited:.0%} of the time spent waiting for clips")
    log(f"Evaluation: {keyframes_per_second:.1f} keyframes/s, {decoded:.0%} of the time spent decoding")
    conditions = {
        "starts": options.starts,
        "steps": options.steps,
        "clip_steps": options.clip_steps,
        "training_keyframes_per_second": round(clips, 1),
        "evaluation_keyframes_per_second": round(keyframes_per_second, 1),
        "decoding_fraction": round(decoded, 3),
        "figures": {" ".join(index): metrics for index, metrics in peaks.items()},
    }
    last, first = (peaks[options.starts[index], "annotated"]["frame_map"] for index in (-1, 0))
    emit("jhmdb_frame_map", last, "%", reference=first, conditions=conditions)


if __name__ == "__main__":
    main()
