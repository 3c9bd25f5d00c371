"""Compare `flowdistill fit` with its defaults against frozen X-CLIP features + logistic regression, on the same splits.

    python benchmarks/accuracy.py --media FOLDER --output RUNS [--backbone vjepa2] [DATASET ...]

FOLDER holds the eight datasets of docs/results.md, which take 1 to 3 CPU hours together. Each split is one call of
`fit` with a test set. They share a folder in RUNS, so the first one pays for the features, and the others are refits.
The same command resumes; the CPU times of `fit` count only this call.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import av
import cv2
import numpy as np
import pandas as pd
import torch
from common import emit, log
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import GridSearchCV, GroupKFold, StratifiedGroupKFold
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from flowdistill import FitResult
from pipeline_lib.metrics.intervals import bootstrap, paired_interval

FLOWDISTILL = [sys.executable, "-m", "flowdistill"]
MEDIA = Path(os.environ.get("PIPELINE_MEDIA", Path(__file__).resolve().parents[2] / "shared" / "media"))
DATASETS = (
    *("jhmdb", "egogestar", "rodents", "surveillance_fights"),
    *("arid_dark", "grid_lips", "tennis_strokes", "ir_flying"),
)


def jhmdb_split(folder: Path, split: int) -> pd.DataFrame:
    """List one of JHMDB's official splits. A clip's group is the video that it was cut from."""
    rows = []
    for subset in ("train", "test"):
        for name in (folder / "splits" / f"{subset}{split}.txt").read_text().split():
            label, stem = name.split("/")
            rows.append((str(folder / "videos" / f"{name}.mp4"), label, stem.rpartition(f"_{label}_")[0], subset))
    return pd.DataFrame(rows, columns=["path", "label", "group", "subset"])


def folds_table(media: Path, dataset: str) -> pd.DataFrame:
    """List the path, label, group and fold of each video of a dataset without official splits."""
    folder = media / dataset
    if dataset == "egogestar":
        paths = sorted(folder.glob("videos/*/*.mp4"))
        rounds = np.array([int(re.findall(r"\d+", path.stem)[-1]) for path in paths])
        table = pd.DataFrame({"path": map(str, paths), "label": [path.parent.name for path in paths], "group": rounds})
        return table.assign(fold=pd.qcut(rounds, 4, labels=False) + 1)
    name = {"rodents": "rodents.csv", "surveillance_fights": "manifest.csv"}.get(dataset, "labels.csv")
    table = pd.read_csv(folder / name, dtype=str)[["path", "label", "group"]]
    table["path"] = [str(folder / path) for path in table["path"]]
    if dataset == "rodents":
        table = table[table["group"] != "unnamed"].reset_index(drop=True)
        folds = {"6_20_22_56": 1, "6_23_17_5": 1, "6_22_0_29": 2, "6_27_23_12": 2}
    elif dataset == "surveillance_fights":
        folds = {group: rank % 3 + 1 for rank, group in enumerate(sorted(set(table["group"])))}
    else:
        splitter = StratifiedGroupKFold(3, shuffle=True, random_state=0)
        folds = {}
        for fold, (_, rows) in enumerate(splitter.split(table, table["label"], table["group"]), 1):
            folds |= dict.fromkeys(table["group"][rows], fold)
    return table.assign(fold=[folds.get(group, 3) for group in table["group"]])


def listings(media: Path, dataset: str) -> list[pd.DataFrame]:
    """Return one table per split, with path, label, group and subset (train or test)."""
    if dataset == "jhmdb":
        return [jhmdb_split(media / dataset, split) for split in (1, 2, 3)]
    table = folds_table(media, dataset)
    folds = table.pop("fold")
    return [table.assign(subset=np.where(folds == fold, "test", "train")) for fold in sorted(set(folds))]


def reference_features(paths: list[str], cache: Path) -> tuple[dict[str, np.ndarray], float]:
    """Embed a center crop of 8 frames per video with X-CLIP. Return the features by path, and the CPU seconds."""
    if not cache.exists():
        from transformers import XCLIPModel

        torch.set_num_threads(1)
        cv2.setNumThreads(1)
        model = XCLIPModel.from_pretrained("microsoft/xclip-base-patch32").eval()
        mean, std = torch.tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]])[..., None, None]
        features, start = [], time.process_time()
        for path in paths:
            with av.open(path) as container:
                frames = [frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)]
            height, width = (round(side * 224 / min(frames[0].shape[:2])) for side in frames[0].shape[:2])
            chosen = [frames[int((i + 0.5) * len(frames) / 8)] for i in range(8)]
            clip = np.stack([cv2.resize(frame, (width, height), interpolation=cv2.INTER_AREA) for frame in chosen])
            top, left = (height - 224) // 2, (width - 224) // 2
            pixels = torch.from_numpy(clip[:, top : top + 224, left : left + 224]).permute(0, 3, 1, 2) / 255
            with torch.inference_mode():
                tokens = model.vision_model(pixel_values=(pixels - mean) / std).pooler_output
                video = model.mit(model.visual_projection(tokens)[None]).pooler_output
            features.append(torch.cat([tokens.mean(0), video[0]]).numpy())
        np.savez(cache, features=np.stack(features), seconds=time.process_time() - start)
    stored = np.load(cache)
    return dict(zip(paths, stored["features"], strict=True)), float(stored["seconds"])


def reference_probabilities(table: pd.DataFrame, features: dict[str, np.ndarray]) -> pd.DataFrame:
    """Predict the test videos by logistic regression, with C chosen by grouped folds of the training videos."""
    inputs = np.stack([features[path] for path in table["path"]])
    test = (table["subset"] == "test").to_numpy()
    groups = table["group"][~test]
    model = make_pipeline(StandardScaler(), LogisticRegression(max_iter=1000))
    folds = GroupKFold(min(3, groups.nunique()))
    search = GridSearchCV(model, {"logisticregression__C": [0.001, 0.01, 0.1, 1.0]}, cv=folds)
    search.fit(inputs[~test], table["label"][~test], groups=groups)
    return pd.DataFrame(search.predict_proba(inputs[test]), table["path"][test], search.classes_)


def run_fit(table: pd.DataFrame, run: Path, options: list[str]) -> tuple[pd.Series, dict, float]:
    """Run `fit`. Return its predictions of the test videos by path, its results, and the CPU seconds."""
    listing = run.with_suffix(".csv")
    table.to_csv(listing, index=False)
    before = sum(os.times()[2:4])
    subprocess.run([*FLOWDISTILL, "fit", listing, "-o", run, *options], check=True, stdout=sys.stderr)
    seconds = sum(os.times()[2:4]) - before
    predictions = FitResult.load(run).predictions.set_index("video")["prediction"]
    return predictions, json.loads(FitResult.load(run).weights.with_name("results.json").read_text()), seconds


def measure(media: Path, dataset: str, output: Path, options: list[str]) -> dict:
    """Return the top-1 accuracy of `fit`, of its branches and of the reference, and their CPU seconds."""
    tables = listings(media, dataset)
    features, reference_seconds = reference_features(sorted(tables[0]["path"]), output / f"{dataset}.npz")
    parts = []
    branches = []
    seconds = []
    for table in tables:
        predictions, results, spent = run_fit(table, output / "_".join([dataset, *options[1:]]), options)
        test = table[table["subset"] == "test"].set_index("path")
        # A video that `fit` rejects counts as a mistake.
        parts.append(test.assign(fit=predictions, reference=reference_probabilities(table, features).idxmax(axis=1)))
        encoders = results["models"].keys() & {"appearance", "motion"}
        branches.append({name: len(test) * results["models"][name]["top1"] for name in sorted(encoders)})
        seconds.append(round(spent))
    videos = pd.concat(parts)
    top1 = (pd.DataFrame(branches).sum() / len(videos)).to_dict()
    estimates = {}
    for name in ("fit", "reference"):
        correct = (videos[name] == videos["label"]).to_numpy()
        estimates[name] = bootstrap(partial(np.average, correct, None), videos["group"].to_numpy(str))
        top1[name] = estimates[name].value
    return {
        "top1": {name: round(100 * value, 1) for name, value in top1.items()},
        "fit - reference": paired_interval(estimates["fit"], estimates["reference"]).format(signed=True),
        "cpu_seconds": seconds,
        "reference_cpu_seconds": round(reference_seconds),
    }


def main() -> None:
    """Measure the datasets that are asked for, and print one line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("datasets", nargs="*", default=DATASETS)
    parser.add_argument("--media", type=Path, default=MEDIA)
    parser.add_argument("--output", type=Path, default=Path("output/accuracy"))
    parser.add_argument("--backbone", choices=["none", "vjepa2"], help="measure `fit` with this backbone")
    arguments = parser.parse_args()
    arguments.output.mkdir(parents=True, exist_ok=True)
    options = ["--backbone", arguments.backbone] if arguments.backbone else []
    results = {}
    for dataset in arguments.datasets:
        results[dataset] = measure(arguments.media.absolute(), dataset, arguments.output, options)
        log(f"{dataset}: {results[dataset]}")
    means = pd.DataFrame([result["top1"] for result in results.values()]).mean()
    emit("accuracy", float(means["fit"]), "% top-1", float(means["reference"]), conditions=results)


if __name__ == "__main__":
    main()
