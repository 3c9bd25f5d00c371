"""Compare `flowdistill fit` with its defaults against frozen X-CLIP features + logistic regression, on the same splits.

    python benchmarks/accuracy.py --media FOLDER --output RUNS [--controls] [DATASET ...]

FOLDER holds jhmdb, egogestar, rodents and surveillance_fights (docs/results.md). All four take hours on 2 cores.
The runs and the reference's features are kept in RUNS, so the same command resumes; CPU times count only this call.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

import av
import cv2
import numpy as np
import pandas as pd
import torch
import yaml
from common import emit, say
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import GridSearchCV, GroupKFold
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.fusions import Fusion
from pipeline_lib.data.loading.batches import to_model_input
from pipeline_lib.data.loading.dataset import ClipReader
from pipeline_lib.data.loading.index import ClipIndex, build_index
from pipeline_lib.evaluation.evaluate import load_trained
from pipeline_lib.fit.model import read_clips

FLOWDISTILL = [sys.executable, "-m", "pipeline_lib"]
MEDIA = Path(os.environ.get("PIPELINE_MEDIA", Path(__file__).resolve().parents[2] / "shared" / "media"))
DATASETS = ("jhmdb", "egogestar", "rodents", "surveillance_fights")


def listings(media: Path, dataset: str) -> list[pd.DataFrame]:
    """Return one table per run of `fit`, with path, label, group, and either a subset or a fold."""
    folder = media / dataset
    if dataset == "jhmdb":
        tables = []
        for split in (1, 2, 3):
            rows = []
            for subset in ("train", "test"):
                for name in (folder / "splits" / f"{subset}{split}.txt").read_text().split():
                    label, stem = name.split("/")
                    rows.append(
                        (str(folder / "videos" / f"{name}.mp4"), label, stem.rpartition(f"_{label}_")[0], subset)
                    )
            tables.append(pd.DataFrame(rows, columns=["path", "label", "group", "subset"]))
        return tables
    if dataset == "egogestar":
        paths = sorted(folder.glob("videos/*/*.mp4"))
        rounds = np.array([int(re.findall(r"\d+", path.stem)[-1]) for path in paths])
        table = pd.DataFrame({"path": map(str, paths), "label": [path.parent.name for path in paths], "group": rounds})
        return [table.assign(fold=pd.qcut(rounds, 4, labels=False) + 1)]
    table = pd.read_csv(folder / ("rodents.csv" if dataset == "rodents" else "manifest.csv"))
    table["path"] = [str(folder / path) for path in table["path"]]
    if dataset == "rodents":
        table = table[table["group"] != "unnamed"].reset_index(drop=True)
        folds = {"6_20_22_56": 1, "6_23_17_5": 1, "6_22_0_29": 2, "6_27_23_12": 2}
    else:
        folds = {group: rank % 3 + 1 for rank, group in enumerate(sorted(set(table["group"])))}
    return [table.assign(fold=[folds.get(group, 3) for group in table["group"]])]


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


def reference_predictions(table: pd.DataFrame, features: dict[str, np.ndarray]) -> pd.Series:
    """Predict the held-out videos by logistic regression, with C chosen by grouped folds of the training videos."""
    inputs, labels = np.stack([features[path] for path in table["path"]]), {}
    held_out = [table["subset"] == "test"] if "subset" in table else [table["fold"] == k for k in set(table["fold"])]
    for test in held_out:
        model = make_pipeline(StandardScaler(), LogisticRegression(max_iter=1000))
        search = GridSearchCV(model, {"logisticregression__C": [0.001, 0.01, 0.1, 1.0]}, cv=GroupKFold(3))
        search.fit(inputs[~test], table["label"][~test], groups=table["group"][~test])
        labels |= dict(zip(table["path"][test], search.predict(inputs[test]), strict=True))
    return pd.Series(labels)


def run_fit(table: pd.DataFrame, run: Path) -> tuple[pd.DataFrame, float]:
    """Run `fit`. Return each model's predictions of the held-out videos, by path, and the CPU seconds."""
    listing, options, before = run.with_suffix(".csv"), [], sum(os.times()[2:4])
    if "fold" in table:
        # With as many sources as folds, each fold is one of them.
        table, options = table.assign(group=table["fold"]), ["--folds", str(table["fold"].nunique())]
    table.to_csv(listing, index=False)
    subprocess.run([*FLOWDISTILL, "fit", listing, "-o", run, *options], check=True, stdout=sys.stderr)
    videos = pd.DataFrame(json.loads((run / "output/fusions/model/results.json").read_text())["videos"])
    return videos.set_index(videos["id"] + ".mp4"), sum(os.times()[2:4]) - before


def evaluate(weights: Path, index: ClipIndex, rows: Iterable[int]) -> Iterator[bool]:
    """Yield whether a small network is right about each video, from the clips that `fit` evaluates on."""
    trained, views = load_trained(weights, "cpu"), Fusion(student="student", teacher="teacher")
    reader = ClipReader(index, [trained.config.modality])
    for row in rows:
        clips = read_clips(reader, row, trained.sampling, views.num_clips, views.zoom)
        with torch.inference_mode():
            logits = trained.network(to_model_input(clips, trained.device)[trained.config.modality])
        yield int(logits.mean(dim=0).argmax()) in index.labels[row]


def run_controls(run: Path) -> pd.DataFrame:
    """Train a second seed of the small networks, and a baseline with twice the steps, on the splits that are reported.

    Returns:
        Whether each network (a column) is right about each held-out video (the index), averaged over its seeds.
    """
    config = yaml.safe_load((run / "config.yaml").read_text())
    experiments, names = config["experiments"], ["teacher", "student", "baseline", "long_baseline"]
    for experiment in experiments.values():
        experiment |= {"splits": list(experiments["baseline"]["splits"]), "seeds": [0, 1]}
    epochs = 2 * experiments["baseline"]["overrides"]["epochs"]
    longer = {"epochs": epochs, "schedule": {"warmup_epochs": 0.05 * epochs}}
    experiments["long_baseline"] = {"extends": "baseline", "seeds": [0], "overrides": longer}
    config |= {"fusions": {}, "targets": {"controls": {"description": "Does distillation help?", "experiments": names}}}
    (run / "controls.yaml").write_text(yaml.safe_dump(config))
    command = [*FLOWDISTILL, "run", "controls", "--configfile", "controls.yaml"]
    subprocess.run(command, check=True, cwd=run, stdout=sys.stderr)
    layout, num_shards, rows = Layout(run / "output"), config["datasets"]["videos"]["num_shards"], []
    for split in experiments["baseline"]["splits"]:
        index = build_index(layout, "videos", "for_motion", "pair_flow", num_shards, split, "validation")
        for name in names:
            for seed in experiments[name]["seeds"]:
                correct = evaluate(layout.weights(name, split, seed), index, range(len(index)))
                rows += [(f"{id}.mp4", name, value) for id, value in zip(index.ids, correct, strict=True)]
    return pd.DataFrame(rows, columns=["path", "name", "correct"]).pivot_table("correct", "path", "name")


def interval(differences: pd.Series, groups: pd.Series) -> list[float]:
    """Return the 95% interval of a mean in percentage points, from a bootstrap over sources."""
    sums = differences.groupby(groups.to_numpy()).agg(["sum", "count"]).to_numpy(float)
    samples = sums[np.random.default_rng(0).integers(len(sums), size=(2000, len(sums)))].sum(axis=1)
    return np.quantile(100 * samples[:, 0] / samples[:, 1], [0.025, 0.975]).round(1).tolist()


def measure(media: Path, dataset: str, output: Path, controls: bool) -> dict:
    """Return the top-1 accuracy of the reference and of every model of `fit`, and their CPU seconds."""
    tables, parts, seconds = listings(media, dataset), [], []
    features, reference_seconds = reference_features(sorted(tables[0]["path"]), output / f"{dataset}.npz")
    for table in tables:
        # The splits share a folder, so that only the first one pays for frames, flow and features.
        videos, spent = run_fit(table, output / dataset)
        videos = videos.assign(reference=reference_predictions(table, features))
        correct = videos.drop(columns=["id", "label", "group"]).eq(videos["label"], axis=0).astype(int)
        if controls:
            correct = correct.join(run_controls(output / dataset).add_prefix("control: "))
        say(f"{dataset}, {spent:.0f} CPU seconds: {(100 * correct.mean()).round(1).to_dict()}")
        parts.append(correct.assign(group=table.set_index("path")["group"]))
        seconds.append(round(spent))
    correct = pd.concat(parts, ignore_index=True)
    groups = correct.pop("group")
    pairs = [("appearance + student", "reference"), ("appearance + student", "appearance"), ("student", "baseline")]
    pairs += [("control: student", f"control: {name}") for name in ("teacher", "baseline", "long_baseline") if controls]
    return {
        "top1": (100 * correct.mean()).round(1).to_dict(),
        "intervals": {f"{one} - {other}": interval(correct[one] - correct[other], groups) for one, other in pairs},
        "cpu_seconds": seconds,
        "reference_cpu_seconds": round(reference_seconds),
    }


def main() -> None:
    """Measure the datasets that are asked for, and print one line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("datasets", nargs="*", default=DATASETS)
    parser.add_argument("--media", type=Path, default=MEDIA)
    parser.add_argument("--output", type=Path, default=Path("output/accuracy"))
    parser.add_argument("--controls", action="store_true", help="also train a second seed, and a longer baseline")
    arguments = parser.parse_args()
    arguments.output.mkdir(parents=True, exist_ok=True)
    results = {}
    for dataset in arguments.datasets:
        results[dataset] = measure(arguments.media.absolute(), dataset, arguments.output, arguments.controls)
        say(f"{dataset}: {results[dataset]}")
    ours, reference = (
        float(np.mean([result["top1"][name] for result in results.values()]))
        for name in ("appearance + student", "reference")
    )
    emit("accuracy", ours, "% top-1", reference, conditions=results)


if __name__ == "__main__":
    main()
