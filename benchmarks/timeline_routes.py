"""Compare the two routes to a timeline: an event model, and a clip classifier on sliding windows.

    python benchmarks/timeline_routes.py --media FOLDER thermal_ceiling ceiling_falls

Both are trained by `fit --backbone none` with its defaults, on the same labels, and nothing is tuned. Every second
group is held out. The clip classifier learns from the labeled events, and from as many segments of background. The
interval of the difference is a paired bootstrap over the test recordings.

Each dataset takes 10 to 15 CPU minutes, and its result is added to results/timeline_routes.json.
"""

import argparse
import json
from pathlib import Path

import numpy as np
import pandas as pd
from accuracy import MEDIA
from common import emit, log, read_results
from timeline import RECORDINGS, read_labels

import flowdistill
from flowdistill.events.metrics import segmental_f1
from flowdistill.inference.events import Span, merge_spans, subtract_spans
from flowdistill.inference.timeline import Timeline
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.metrics.intervals import percentile_interval, resamples

RESULTS = Path(__file__).parent / "results" / "timeline_routes.json"
OVERLAP = 0.5


def clip_table(recordings: pd.DataFrame, labels: dict[str, Timeline]) -> pd.DataFrame:
    """Return the events of some recordings as clips, together with as many random clips of background."""
    events = recordings.dropna(subset="label")
    length = (events["end"] - events["start"]).median()

    rows = []
    for (path, group), own_rows in recordings.groupby(["path", "group"]):
        spans = [Span(row.start, row.end) for row in own_rows.dropna(subset="label").itertuples()]
        for gap in subtract_spans([Span(0, labels[path].seconds)], merge_spans(spans)):
            for start in np.arange(gap.start, gap.end - length, length):
                rows.append({"path": path, "label": BACKGROUND, "start": start, "end": start + length, "group": group})

    background = pd.DataFrame(rows).sample(min(len(rows), len(events)), random_state=0)
    return pd.concat([events, background], ignore_index=True).round(3)


def predicted_masks(model: flowdistill.Predictor, labels: dict[str, Timeline]) -> list[np.ndarray]:
    """Return a model's events in each recording, as bool (frames, classes)."""
    masks = []
    for path, truth in labels.items():
        timeline = model.timeline(path)
        assert timeline.event_classes == truth.event_classes
        masks.append(timeline.resample(truth.fps, truth.seconds - truth.start).active)
        log(f"scored {Path(path).name}")
    return masks


def f1_score(predicted: list[np.ndarray], truth: list[np.ndarray], counts: np.ndarray) -> float:
    """Compute F1@0.5 in percent, with each recording counted as often as ``counts`` says."""
    rows = np.repeat(np.arange(len(truth)), counts)
    return 100 * segmental_f1([predicted[row] for row in rows], [truth[row] for row in rows], OVERLAP)


def compare(listing: Path, folder: Path, cores: int | None) -> dict:
    """Train both models on half of the groups, and score their timelines of the other recordings."""
    table = pd.read_csv(listing, dtype={"group": str})
    table["path"] = [str((listing.parent / path).resolve()) for path in table["path"]]
    labels = read_labels(table)
    is_test = table["group"].isin(sorted(set(table["group"]))[1::2])
    train = table[~is_test]
    test_labels = {path: labels[path] for path in table["path"][is_test]}

    routes = {"event_model": (train, "recordings"), "clip_classifier": (clip_table(train, labels), "clips")}
    masks = {}
    for name, (rows, kind) in routes.items():
        result = flowdistill.fit(rows, folder / name, kind=kind, backbone="none", cores=cores)
        masks[name] = predicted_masks(result.model, test_labels)

    truth = [timeline.active for timeline in test_labels.values()]
    leads = []
    for counts in resamples(len(truth), 1000):
        leads.append(f1_score(masks["event_model"], truth, counts) - f1_score(masks["clip_classifier"], truth, counts))

    lengths = (table["end"] - table["start"])[is_test].dropna()
    return {
        "test_recordings": len(truth),
        "test_events": len(lengths),
        "event_seconds_10_50_90": lengths.quantile([0.1, 0.5, 0.9]).round(1).tolist(),
        **{name: round(f1_score(masks[name], truth, np.ones(len(truth), int)), 1) for name in routes},
        "lead_interval": [round(end, 1) for end in percentile_interval(leads)],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("datasets", nargs="+", choices=["thermal_ceiling", "ceiling_falls"])
    parser.add_argument("--media", type=Path, default=MEDIA)
    parser.add_argument("--output", type=Path, default=Path("output/timeline_routes"))
    parser.add_argument("--cores", type=int)
    arguments = parser.parse_args()

    results = read_results(RESULTS)
    for dataset in arguments.datasets:
        results[dataset] = compare(arguments.media / RECORDINGS[dataset], arguments.output / dataset, arguments.cores)
        RESULTS.write_text(json.dumps(results, indent=2) + "\n", "utf-8")

    first = results[arguments.datasets[0]]
    emit("timeline_routes", first["event_model"], "F1@0.5", first["clip_classifier"], conditions=results)


if __name__ == "__main__":
    main()
