"""Compare the distilled motion encoder of `flowdistill fit` with its flow teacher and two controls, on eight datasets.

    python benchmarks/encoders.py run       # about 2.5 CPU hours
    python benchmarks/encoders.py costs     # the CPU time per clip; use an idle machine
    python benchmarks/encoders.py report    # the tables of docs/results.md
    python benchmarks/encoders.py control   # the untrained encoder that ships for `distill --controls`

`run` calls `fit` with the plug-in reference_encoders.py, so that each dataset's features are computed once. It then
fits the heads of `fit` for every fold, and fuses them in each combination of the table. Finished datasets are recorded
in benchmarks/results, and are skipped when the command is repeated.
"""

import argparse
import os
import subprocess
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import av
import numpy as np
import pandas as pd
import torch
from accuracy import DATASETS, MEDIA, listings, run_fit
from common import log, machine, markdown_table, read_results, update_page
from reference_encoders import FEATURES, ReferenceEncoder, mirrored_cells, weights_path
from student import paired_difference, pooled_test_videos

from flowdistill.encoders.base import limited_threads
from flowdistill.encoders.store import FeatureStore
from flowdistill.fitting.classifiers.cross_validation import SplitModel, cross_validate
from flowdistill.fitting.clips import LabeledVideos, predict_held_out
from flowdistill.fitting.run_folder import open_run
from flowdistill.frames.views import sample_views
from pipeline_lib.artifacts.atomic import write_json
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.metrics.intervals import Difference
from pipeline_lib.models.io import save_weights
from pipeline_lib.models.motion_encoder import load_motion_features
from pipeline_lib.models.motion_fisher import UNTRAINED_WEIGHTS
from pipeline_lib.objectives.flow_histograms import fit_codebook
from pipeline_lib.report.results import signed
from pipeline_lib.synthetic.dead_leaves import render_dead_leaves

REPOSITORY = Path(__file__).resolve().parents[1]
RESULTS = REPOSITORY / "benchmarks/results/encoders.json"
COSTS = REPOSITORY / "benchmarks/results/encoder_costs.json"
MOTION_ENCODERS = {
    "motion": "Distilled encoder",
    "flow": "DIS flow, the teacher",
    "flow_half": "DIS at half resolution",
    "flow_half_unrefined": "DIS at half resolution, without refinement",
    "flow_quarter": "DIS at quarter resolution",
    "differences": "Frame differences",
    "untrained": "Untrained encoder",
}
COMBINATIONS = ["appearance", *MOTION_ENCODERS, *(f"appearance+{name}" for name in MOTION_ENCODERS)]
NUM_CODEBOOK_CLIPS = 200
"""As many synthetic clips as the codebooks of the shipped encoder were fitted on."""


# Accuracy


@torch.no_grad()
def fit_codebooks(names: Iterable[str]) -> None:
    """Fit the codebooks that are missing, on the same synthetic clips as those of the shipped encoder."""
    missing = [name for name in names if not weights_path(name).is_file()]
    if not missing:
        return

    clips = []
    for index in range(NUM_CODEBOOK_CLIPS):
        video = render_dead_leaves(np.random.default_rng(index), 32, 96, camera_moves=index % 2 == 1)
        clips.append(torch.from_numpy(video.reshape(16, 2, 96, 96)))

    for name in missing:
        log(f"Fitting the codebooks of {name}")
        torch.manual_seed(0)
        features = FEATURES[name]()
        if name == "untrained":
            # In training mode, this sets the statistics of BatchNorm.
            for batch in torch.cat(clips[:100]).split(64):
                features.cells(batch)
        features.eval()

        cells = [features.cells(clip) for clip in clips]
        for index, clip in enumerate(clips):
            if index % 4 < 2:
                cells[index] = mirrored_cells(features, clip, cells[index])
        for codebook in features.codebooks:
            fit_codebook(codebook, cells)
        weights_path(name).parent.mkdir(parents=True, exist_ok=True)
        torch.save(features.state_dict(), weights_path(name))


def write_control() -> None:
    """Save the untrained encoder and its codebooks in the package, in the format of the distilled encoder."""
    fit_codebooks(["untrained"])
    tensors = torch.load(weights_path("untrained"))
    save_weights(UNTRAINED_WEIGHTS, {f"stages.cells.features.{key}": value for key, value in tensors.items()}, {})


def measure(media: Path, dataset: str, run: Path, options: Sequence[str]) -> dict[str, str]:
    """Return which test videos each combination of encoders classifies correctly, as a string of 0s and 1s."""
    tables = listings(media, dataset)
    plugin = str(Path(__file__).with_name("reference_encoders.py"))
    fit_predictions, _, _ = run_fit(tables[0], run, ["--plugin", plugin, *options])

    spec = open_run(run)
    store = FeatureStore(spec)
    manifest = read_table(spec.manifest / MANIFEST).to_pandas()
    videos = LabeledVideos.from_manifest(manifest[manifest["id"].isin(store.ids)])
    paths = videos.table["path"]

    splits = []
    for table in tables:
        subsets = paths.map(table.set_index("path")["subset"])
        splits.append(videos.split(np.flatnonzero(subsets == "train"), np.flatnonzero(subsets == "test"), True))
    models = cross_validate(videos.targets, splits, store, SplitModel)

    def predict(fold: int, encoders: list[str] | None) -> dict[str, str]:
        rows, _, decisions = predict_held_out(videos, models[splits[fold]], encoders)
        return dict(zip(paths[rows], videos.names(decisions), strict=True))

    # With all encoders, this has to be the model that `fit` has just trained.
    assert all(fit_predictions[path] == label for path, label in predict(0, None).items())

    correct = dict.fromkeys(COMBINATIONS, "")
    for fold, rows in pooled_test_videos(media, dataset).groupby("fold"):
        test_paths = rows["path"].map(lambda path: str(media / dataset / path))
        for combination in COMBINATIONS:
            # A video that `fit` has rejected counts as a mistake.
            is_correct = test_paths.map(predict(fold - 1, combination.split("+"))) == rows["label"]
            correct[combination] += "".join(is_correct.astype(int).astype(str))
    return correct


def run(media: Path, output: Path, datasets: Sequence[str], options: Sequence[str]) -> None:
    """Measure the datasets that have no record yet."""
    commit = subprocess.check_output(["git", "describe", "--always", "--dirty"], cwd=REPOSITORY, text=True).strip()
    for dataset in datasets:
        if dataset not in read_results(RESULTS):
            log(f"Running {dataset}")
            correct = measure(media, dataset, output / dataset, options)
            write_json(RESULTS, read_results(RESULTS) | {dataset: {"correct": correct, "commit": commit}})


# Costs


def sample_clips(media: Path) -> Iterator[list[torch.Tensor]]:
    """Yield both views of five clips of each dataset."""
    views = dict(zip(("whole", "zoom"), ReferenceEncoder.views, strict=True))
    for dataset in DATASETS:
        for path in listings(media, dataset)[0]["path"].sample(5, random_state=0):
            with av.open(path) as container:
                fps = float(container.streams.video[0].average_rate)
                frames = [frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)]
            yield [torch.from_numpy(view) for view in sample_views(frames, fps, views).values()]


@torch.inference_mode()
def measure_costs(media: Path) -> None:
    """Record the median CPU time per clip of each encoder's cells, and of their Fisher vectors, in milliseconds."""
    encoders = {"motion": load_motion_features()}
    for name, build in FEATURES.items():
        encoders[name] = build().eval()
        encoders[name].load_state_dict(torch.load(weights_path(name)))

    timings = []
    for views in sample_clips(media):
        # The encoders take turns, so that a change in the machine's speed affects all of them.
        for name, features in encoders.items():
            start = time.process_time()
            cells = [features.cells(view) for view in views]
            middle = time.process_time()
            for view_cells in cells:
                features.describe(view_cells)
            timings.append({"encoder": name, "cells": middle - start, "fisher": time.process_time() - middle})

    milliseconds = 1000 * pd.DataFrame(timings).groupby("encoder").median()
    costs = {"milliseconds": milliseconds.round(1).to_dict("index"), "processor": machine()["processor"]}
    write_json(COSTS, costs)


# Report


def read_outcomes(media: Path) -> dict[str, pd.DataFrame]:
    """Return the test videos of each dataset, with a column of 0s and 1s for each combination of encoders."""
    records = read_results(RESULTS)
    outcomes = {}
    for dataset in DATASETS:
        columns = {name: list(map(int, flags)) for name, flags in records[dataset]["correct"].items()}
        outcomes[dataset] = pooled_test_videos(media, dataset).assign(**columns)
    return outcomes


def leads_of(outcomes: dict[str, pd.DataFrame], first: str, second: str) -> dict[str, Difference]:
    """Return the accuracy of one combination minus that of another, on each dataset and on average."""
    leads = {}
    for dataset, videos in outcomes.items():
        leads[dataset] = paired_difference(videos[first].to_numpy(), videos[second].to_numpy(), videos["group"])
    return leads | {"mean": Difference.of_splits(list(leads.values()))}


def report(media: Path) -> None:
    """Update the tables in docs/results.md."""
    outcomes = read_outcomes(media)
    accuracies = pd.DataFrame({dataset: 100 * videos[COMBINATIONS].mean() for dataset, videos in outcomes.items()})
    accuracies["mean"] = accuracies.mean(axis=1)
    costs = read_results(COSTS)["milliseconds"]

    def cells(combination: str, reference: str) -> list[str]:
        lead = leads_of(outcomes, reference, combination)["mean"]
        interval = f"{signed(100 * lead.mean)} ({signed(100 * lead.low)} to {signed(100 * lead.high)})"
        return [f"{accuracies['mean'][combination]:.1f}", "" if combination == reference else interval]

    rows = [["None (RGB only)", "", "", *cells("appearance", "appearance+motion"), "", ""]]
    for name, title in MOTION_ENCODERS.items():
        times = [f"{costs[name]['cells']:.0f}", f"{costs[name]['cells'] + costs[name]['fisher']:.0f}"]
        rows.append([title, *cells(name, "motion"), *cells(f"appearance+{name}", "appearance+motion"), *times])
    lead = "distilled encoder's lead"
    header = ["motion features", "alone", lead, "with X-CLIP", lead, "CPU ms", "with pooling"]

    columns = {
        "appearance": "RGB",
        "differences": "Frame differences",
        "flow": "Flow",
        "motion": "Distilled",
        "appearance+flow": "Two-stream",
        "appearance+motion": "RGB + distilled",
    }
    by_dataset = [[name, *(f"{values[key]:.1f}" for key in columns)] for name, values in accuracies.items()]
    tables = [markdown_table(header, rows), markdown_table(["", *columns.values()], by_dataset)]
    update_page("results.md", "benchmarks/encoders.py", "\n\n".join(tables))


def main() -> None:
    """Run one step of the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=["run", "costs", "report", "control"])
    parser.add_argument("--datasets", nargs="+", choices=DATASETS, default=DATASETS, help="The datasets for `run`.")
    parser.add_argument("--media", type=Path, default=MEDIA, help="The folder of the eight datasets.")
    parser.add_argument("--output", type=Path, default=Path("output/encoders"), help="The folder for the runs.")
    parser.add_argument("--cores", help="The number of cores for `run`. The default is all.")
    arguments = parser.parse_args()

    media = arguments.media.resolve()
    output = arguments.output.resolve()
    os.environ["CODEBOOK_FOLDER"] = str(output / "codebooks")
    if arguments.command == "report":
        report(media)
        return
    if arguments.command == "control":
        write_control()
        return

    # `fit` also trains its heads on one thread.
    with limited_threads(1):
        fit_codebooks(FEATURES)
        if arguments.command == "costs":
            measure_costs(media)
        else:
            run(media, output, arguments.datasets, ["--cores", arguments.cores] if arguments.cores else [])


if __name__ == "__main__":
    main()
