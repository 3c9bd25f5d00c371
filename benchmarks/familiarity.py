"""Measure how often a model of the rodents calls its held-out clips, and other datasets' clips, unfamiliar.

    python benchmarks/familiarity.py RUNS [DATASET ...]

RUNS is the output folder of accuracy.py, whose stored features are read. Each session of the rodents is held out in
turn. The default model flags what either kind of features flags, and `--backbone none` has only `motion.mirrored`.
"""

import argparse
from pathlib import Path

import numpy as np
import pandas as pd
from common import emit

from flowdistill.encoders.store import FeatureStore
from flowdistill.fitting.classifiers.familiarity import Neighbors, fit_neighbors
from flowdistill.fitting.run_folder import open_run

FEATURES = ("appearance.global", "motion.mirrored")


def read_run(run: Path) -> tuple[dict[str, np.ndarray], np.ndarray]:
    """Return a run's features (N, D) by name, and the groups (N,) of its videos."""
    spec = open_run(run)
    store = FeatureStore(spec)
    groups = pd.read_parquet(spec.manifest / "manifest.parquet").set_index("id")["group"][store.ids]
    return {name: store.features(name, store.ids) for name in FEATURES}, groups.to_numpy(str)


def is_unfamiliar(neighbors: Neighbors, features: np.ndarray) -> np.ndarray:
    """Apply the rule of `Familiarity` to features (N, D)."""
    features = features.astype(np.float32)
    cosines = features @ neighbors.references.astype(np.float32).T / np.linalg.norm(features, axis=1, keepdims=True)
    return cosines.max(axis=1) < neighbors.threshold


def main() -> None:
    """Print one line of JSON with the percentages."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", type=Path)
    parser.add_argument("others", nargs="*", default=["jhmdb", "surveillance_fights", "arid_dark", "ir_flying"])
    arguments = parser.parse_args()
    rodents, groups = read_run(arguments.runs / "rodents")
    others = [read_run(arguments.runs / dataset)[0] for dataset in arguments.others]
    held_out = {}
    unrelated = {}
    for name, features in rodents.items():
        other_features = np.concatenate([other[name] for other in others])
        false_alarms = []
        hits = []
        for group in np.unique(groups):
            neighbors = fit_neighbors(features[groups != group], groups[groups != group])
            false_alarms.extend(is_unfamiliar(neighbors, features[groups == group]))
            hits.extend(is_unfamiliar(neighbors, other_features))
        held_out[name] = np.array(false_alarms)
        unrelated[name] = np.array(hits)
    results = {}
    for name in (*FEATURES, "either"):
        results[name] = {}
        for clips, flags in (("held_out", held_out), ("others", unrelated)):
            flagged = np.any(list(flags.values()), axis=0) if name == "either" else flags[name]
            results[name][clips] = round(100 * float(flagged.mean()), 1)
    emit("familiarity", results["either"]["others"], "% flagged", None, conditions=results)


if __name__ == "__main__":
    main()
