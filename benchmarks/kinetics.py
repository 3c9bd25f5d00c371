"""Test the papers' claims on real clips of Kinetics-400's validation set, with DeepMind's I3D (``rgb_scratch``).

    python benchmarks/kinetics.py accuracy CLIPS OUTPUT

CLIPS is a folder with ``val.csv``, a part of the official list, and ``videos/``. OUTPUT is the workflow's output root.
We fixed this protocol before the run. Every usable clip counts, and all intervals are at 95%.

1. **Accuracy.** The workflow evaluates the center crop of all frames at 25 fps (``all_frames_250``). The published
   top-1 and top-5 accuracies are 68.4 and 88.0, on the test set of all 400 classes.
2. **The arrow of time** (S3D-G, Table 1). The workflow evaluates the central 32 frames of each clip, forward and
   reversed. The claim holds if the paired interval of the difference in top-1 accuracy contains zero.
"""

import argparse
import os
import subprocess
import sys
from pathlib import Path

import yaml

FLOWDISTILL = [sys.executable, "-m", "flowdistill"]
WEIGHTS = Path(os.environ.get("PIPELINE_WEIGHTS", Path(__file__).resolve().parents[2] / "shared" / "weights"))
SOURCE = "deepmind/i3d_rgb_scratch"


def run_workflow(clips: Path, output: Path, cores: int) -> None:
    """Evaluate I3D under the three protocols."""
    experiment = {
        "description": "DeepMind's I3D, trained without ImageNet",
        "stage": "train_baseline",
        "dataset": "kinetics400_validation",
        "frame_format": "short256_25fps",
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
        "experiments": {"i3d_scratch": experiment},
        "select": ["i3d_scratch"],
    }
    output.mkdir(parents=True, exist_ok=True)
    config_file = output / "accuracy.yaml"
    config_file.write_text(yaml.safe_dump(config), "utf-8")

    if not (output / "imported").exists():
        checkpoint = WEIGHTS / "i3d_rgb_scratch"
        subprocess.run([*FLOWDISTILL, "weights", "import", SOURCE, checkpoint, "--root", output], check=True)
    subprocess.run([*FLOWDISTILL, "run", "evaluate", "--configfile", config_file, "--cores", str(cores)], check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=["accuracy"])
    parser.add_argument("clips", type=Path)
    parser.add_argument("output", type=Path)
    parser.add_argument("--cores", type=int, default=1)
    options = parser.parse_args()
    run_workflow(options.clips.resolve(), options.output.resolve(), options.cores)


if __name__ == "__main__":
    main()
