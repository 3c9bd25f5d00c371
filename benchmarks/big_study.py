"""Measure how ``flowdistill review`` and Retrain scale to a study of real size.

    python benchmarks/big_study.py build MEDIA STUDY --hours 48
    python benchmarks/big_study.py measure STUDY

``build`` makes a partly coded study without extracting all of its features. It joins twenty labeled events from
``MEDIA/events.csv`` into a two-minute seed video, and extracts the features of that video. Each 30-minute recording
loops the seed, and gets the seed's features plus noise. A fifth of the recordings are coded. At 48 hours, this gives 96
recordings and about 10,000 edits, and needs 6 GB of disk space. Every recording shows the same events, so the accuracy
of the model means nothing.

``measure`` starts the real server, sends the requests that the page sends, and reports the CPU time and the peak memory
of the server and of Retrain. It needs Linux. It uses only the command line and HTTP, so ``--checkout`` can point it at
another commit, provided that the study has features under that commit's cache keys.
The reference is the time that saving an edit takes in the seed's own run, which has no labels.
"""

import argparse
import itertools
import json
import os
import re
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import psutil
from common import emit, log

import flowdistill
from flowdistill.api.runs import open_run
from flowdistill.encoders.rows import RowWriter, StoredRows, stack_rows
from flowdistill.encoders.store import feature_attributes, find_features, read_timing
from flowdistill.frames.views import STEPS_PER_WINDOW
from flowdistill.runs.spec import FeatureRequest, FeatureSpec, FitSpec
from flowdistill.study.review.session import Session
from flowdistill.temporal.events import Event
from pipeline_lib.video.ffmpeg import ffmpeg_executable

FPS = 30
WINDOW = 2
NUM_CLASSES = 5
NUM_EXCERPTS = 20
EXCERPT_SECONDS = 6
SEED_SECONDS = NUM_EXCERPTS * EXCERPT_SECONDS
NUM_LOOPS = 15
RECORDING_SECONDS = NUM_LOOPS * SEED_SECONDS
CODED_FRACTION = 0.2
MISSED_FRACTION = 0.05
MOVED_FRACTION = 0.43
MAX_NOISE = 0.5
"""The largest noise that is added to a feature, in standard deviations of that feature."""
NUM_SAVES = 20
CONTROLS = ("group_by=treatment", "measure=bouts&group_by=treatment", "by=subject&group_by=treatment", "bin=300")
"""The query of the Results view when it is opened, and after a change of each of its controls."""


def ffmpeg(*arguments: object) -> None:
    """Run FFmpeg without its log."""
    subprocess.run([ffmpeg_executable(), "-nostdin", "-v", "error", "-y", *map(str, arguments)], check=True)


def make_seed(media: Path, seed: Path) -> list[Event]:
    """Join excerpts around labeled events into one video, and return the events of that video."""
    table = pd.read_csv(media / "events.csv").dropna(subset="label")
    table = table[(table.start > EXCERPT_SECONDS) & (table.end - table.start < EXCERPT_SECONDS - 2)]
    rows_by_label = {label: itertools.cycle(rows.itertuples()) for label, rows in table.groupby("label")}
    labels = sorted(rows_by_label)

    inputs: list[object] = []
    events = []
    for index in range(NUM_EXCERPTS):
        # A dataset with too few classes gets variants of them.
        variant, position = divmod(index % NUM_CLASSES, len(labels))
        row = next(rows_by_label[labels[position]])
        label = f"{row.label}_{variant + 1}" if variant else row.label
        start = index * EXCERPT_SECONDS + 1
        inputs += ["-ss", row.start - 1, "-t", EXCERPT_SECONDS, "-i", media / row.path]
        events.append(Event(label, start, start + row.end - row.start))

    seed.parent.mkdir(parents=True)
    filters = f"concat=n={NUM_EXCERPTS},framerate={FPS},tpad=stop=-1:stop_mode=clone"
    ffmpeg(*inputs, "-filter_complex", filters, "-t", SEED_SECONDS, "-threads", 1, "-g", 2 * FPS, "-crf", 26, seed)
    return events


def make_recordings(seed: Path, study: Path, num_recordings: int) -> None:
    """Write the study sheet and the recordings, which differ only in their metadata."""
    (study / "videos").mkdir()
    rows = []
    for index in range(num_recordings):
        subject = f"mouse{index + 1:03}"
        file = f"videos/{subject}.mp4"
        ffmpeg("-stream_loop", NUM_LOOPS - 1, "-i", seed, "-c", "copy", "-metadata", f"title={subject}", study / file)
        rows.append({"file": file, "subject": subject, "treatment": ("saline", "drug")[index % 2]})
    pd.DataFrame(rows).to_csv(study / "sheet.csv", index=False)


def tile_features(seed_rows: StoredRows, spec: FitSpec, encoder: str, rng: np.random.Generator) -> None:
    """Store noisy repetitions of the seed's features from one encoder for every recording."""
    features = [FeatureSpec(**fields) for fields in json.loads(seed_rows.attribute("features").item())]
    attributes = feature_attributes(features, read_timing(seed_rows)._replace(duration=RECORDING_SECONDS))
    num_rows = SEED_SECONDS * STEPS_PER_WINDOW // WINDOW
    arrays = stack_rows(list(seed_rows.blocks([feature.name for feature in features])), np.concatenate)
    arrays = {name: values[:num_rows].astype(np.float32) for name, values in arrays.items()}
    scales = {name: 2 * MAX_NOISE * values.std(axis=0) for name, values in arrays.items()}
    minima = {name: values.min(axis=0) for name, values in arrays.items()}

    for footage in spec.footage.values():
        request = FeatureRequest(footage=footage, encoder=spec.encoders[encoder])
        writer = RowWriter(spec.layout.video_features(request.key))
        for _ in range(NUM_LOOPS):
            noisy = {}
            for name, values in arrays.items():
                noise = scales[name] * (rng.random(values.shape, np.float32) - 0.5)
                noisy[name] = np.maximum(values + noise, minima[name]).astype(np.float16)
            for row in range(num_rows):
                writer.append({name: values[row] for name, values in noisy.items()})
        writer.finish(attributes)


def coding_steps(video: str, events: list[Event], rng: np.random.Generator) -> Iterator[list[dict[str, Any]]]:
    """Yield the steps of a coder who is imprecise, misses a few bouts of a recording and moves many others."""
    for loop, event in itertools.product(range(NUM_LOOPS), events):
        if rng.random() < MISSED_FRACTION:
            continue
        times = loop * SEED_SECONDS + np.array([event.start, event.end]) + rng.uniform(-0.3, 0.3, (2, 2))
        bouts = [{"video": video, "label": event.label, "start": start, "end": end} for start, end in times.round(3)]
        yield [bouts[0] | {"action": "add"}]
        if rng.random() < MOVED_FRACTION:
            yield [bouts[0] | {"action": "delete"}, bouts[1] | {"action": "add"}]
    yield [{"video": video, "action": "reviewed", "start": 0, "end": RECORDING_SECONDS}]


def build(media: Path, study: Path, hours: float) -> None:
    """Create the videos, the sheet, the features and the coding of a study."""
    rng = np.random.default_rng(0)
    options: dict[str, Any] = {"kind": "recordings", "window": WINDOW, "cores": 1}
    seed = study / "seed" / "videos" / "seed.mp4"
    events = make_seed(media, seed)
    flowdistill.fit(seed.parent, study / "seed" / "run", **options)
    seed_spec = open_run(study / "seed" / "run")
    (footage,) = seed_spec.footage.values()

    num_recordings = max(3, round(hours * 3600 / RECORDING_SECONDS))
    make_recordings(seed, study, num_recordings)
    flowdistill.fit(study / "videos", study / "run", sheet=study / "sheet.csv", dry_run=True, **options)
    spec = open_run(study / "run").model_copy(update={"encoders": seed_spec.encoders})
    for encoder, seed_rows in find_features(seed_spec.layout, footage, seed_spec.encoders).items():
        tile_features(seed_rows, spec, encoder, rng)

    session = Session(study / "run", coder="Ann")
    num_coded = max(3, round(CODED_FRACTION * num_recordings))
    num_edits = 0
    for video in list(session.labels.videos)[:num_coded]:
        for step in coding_steps(video, events, rng):
            session.save(step)
            num_edits += len(step)
    log(f"{study / 'run'} has {num_recordings} recordings, of which {num_coded} are coded with {num_edits:,} edits.")


def peak_gigabytes(process: psutil.Process) -> float:
    """Return the most memory that a process has held so far."""
    match = re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{process.pid}/status").read_text(encoding="utf-8"))
    return round(int(match[1]) * 1024 / 1e9, 2) if match else 0.0


class Server:
    """A running ``flowdistill review``, with the code of ``checkout``."""

    def __init__(self, run: Path, checkout: Path) -> None:
        command = [sys.executable, "-P", "-m", "flowdistill", "review", str(run), "--no-browser"]
        environment = os.environ | {"PYTHONPATH": str(checkout)}
        self.process = psutil.Popen(command, stdout=subprocess.PIPE, text=True, env=environment)
        self._url = self.process.stdout.readline().removeprefix("Open ").strip()
        if not self._url:
            sys.exit(f"`flowdistill review {run}` did not start.")
        self.recordings = json.loads(self.request("state"))["recordings"]
        self.request(f"recordings/{self.recordings[0]['video']}")

    def request(self, path: str, body: Any = None) -> bytes:
        """Send a GET request, or a POST request if there is a body."""
        content = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self._url + path, content, {"Content-Type": "application/json"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            return bytes(response.read())

    def cpu_seconds(self) -> float:
        """Return the CPU time of the server and of its finished child processes."""
        return float(sum(self.process.cpu_times()[:4]))

    def measure(self, action: Callable[[], object]) -> float:
        """Return the CPU seconds that the server spends on an action."""
        before = self.cpu_seconds()
        action()
        return round(self.cpu_seconds() - before, 3)

    def save_seconds(self) -> float:
        """Return the mean CPU time of saving a new bout. The bouts are undone afterwards."""
        bout = {"action": "add", "video": self.recordings[0]["video"], "label": "benchmark"}
        before = self.cpu_seconds()
        responses = []
        for index in range(NUM_SAVES):
            start = index * EXCERPT_SECONDS + 0.1
            responses.append(self.request("edits", [bout | {"start": start, "end": start + 0.3}]))
        seconds = (self.cpu_seconds() - before) / NUM_SAVES

        for response in reversed(responses):
            self.request(f"undo/{json.loads(response)['id']}", {})
        return round(seconds, 4)

    def show_results(self, query: str) -> None:
        """Request the tables and the plot of the Results view."""
        self.request(f"results?{query}")
        self.request(f"results/plot.svg?{query}")

    def retrain(self) -> tuple[float, float]:
        """Press Retrain, and return the CPU seconds and the peak gigabytes of the fit."""
        before = sum(self.process.cpu_times()[2:4])
        training = json.loads(self.request("retrain", {}))
        fit = max(self.process.children(), key=psutil.Process.create_time)
        gigabytes = 0.0
        while training["is_running"]:
            if "Extracting features" in training["log"]:
                self.request("cancel", {})
                sys.exit("The features of this study come from different code. Build it again with this checkout.")
            # The fit may have ended since the last request.
            with suppress(OSError):
                gigabytes = max(gigabytes, peak_gigabytes(fit))
            time.sleep(1)
            training = json.loads(self.request("retrain"))
        if training["phase"] != "finished":
            sys.exit(f"Retrain failed:\n{training['log']}")
        return round(sum(self.process.cpu_times()[2:4]) - before, 1), gigabytes

    def close(self) -> None:
        """Stop the server."""
        self.process.terminate()
        self.process.communicate()


def measure(study: Path, checkout: Path, retrain: bool) -> None:
    """Time each step of a review session, and print the results."""
    figures: dict[str, Any] = {}

    def record(**values: Any) -> None:
        figures.update(values)
        log(json.dumps(values))

    with closing(Server(study / "seed" / "run", checkout)) as server:
        record(empty_save_seconds=server.save_seconds())

    if retrain:
        with closing(Server(study / "run", checkout)) as server:
            if (study / "run" / "model.safetensors").exists():
                sys.exit("This study has a model, which Retrain could reuse. Pass --no-retrain, or build a new study.")
            seconds, gigabytes = server.retrain()
            record(retrain_seconds=seconds, retrain_gigabytes=gigabytes)

    with closing(Server(study / "run", checkout)) as server:
        record(start_seconds=round(server.cpu_seconds(), 2), start_gigabytes=peak_gigabytes(server.process))
        record(results_seconds=[server.measure(lambda query=query: server.show_results(query)) for query in CONTROLS])
        record(save_seconds=server.save_seconds())

        first = server.recordings[0]
        path = f"subject/{first['video']}"
        record(subject_seconds=server.measure(lambda: server.request(path, {"subject": f"{first['subject']}b"})))
        record(num_recordings=len(server.recordings), session_gigabytes=peak_gigabytes(server.process))

    emit("big_study_save", figures["save_seconds"], "CPU s", figures["empty_save_seconds"], False, figures)


def main() -> None:
    """Build or measure a study."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    building = commands.add_parser("build")
    building.add_argument("media", type=Path, help="a folder with events.csv (path,label,start,end) and its videos")
    building.add_argument("study", type=Path, help="a new folder")
    building.add_argument("--hours", type=float, default=48, help="the total duration of the recordings")
    measuring = commands.add_parser("measure")
    measuring.add_argument("study", type=Path, help="a folder from `build`")
    measuring.add_argument("--checkout", type=Path, default=Path(__file__).parents[1], help="the code to measure")
    measuring.add_argument("--no-retrain", action="store_true", help="use the model of an earlier measurement")
    arguments = parser.parse_args()

    if arguments.command == "build":
        build(arguments.media, arguments.study.absolute(), arguments.hours)
    else:
        measure(arguments.study.absolute(), arguments.checkout.absolute(), not arguments.no_retrain)


if __name__ == "__main__":
    main()
