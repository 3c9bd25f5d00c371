"""Measure timelines: accuracy, speed and memory.

    python benchmarks/timeline.py --media FOLDER --output RUNS [egogestar] [rodents] [sparse] [EVENTS.csv]

The clips of each fold of accuracy.py are joined in random order into recordings, so these have cuts, which real
recordings lack. In `sparse`, one behavior of the rodents is the only event, and the rest is background. A CSV holds
the events of real recordings, such as JIGSAWS's, with the fold as `group`.

Speed is that of `predict --timeline` on 480p video, as a ratio to decoding it with ffmpeg.
"""

import argparse
import json
import os
import subprocess
import time
from pathlib import Path

import av
import imageio_ffmpeg
import pandas as pd
from accuracy import FLOWDISTILL, MEDIA, folds_table
from common import emit, say

FPS = 25
CLIPS_PER_RECORDING = 30
RARE_CLASS = "grooming"
RARE_FRACTION = 0.045
DISTILLED_F1 = {"egogestar": 0.846, "rodents": 0.569}
"""F1@0.5 of a student that was distilled on each fold, which the frozen encoder has to match."""
FFMPEG = [imageio_ffmpeg.get_ffmpeg_exe(), "-v", "error", "-y"]


def join(clips: pd.DataFrame, path: Path) -> list[dict]:
    """Write the clips one after the other at `FPS`, and return their events."""
    events, count = [], 0
    with av.open(path, "w") as container:
        stream = container.add_stream("libx264", FPS, options={"crf": "20", "preset": "veryfast"})
        for clip in clips.itertuples():
            with av.open(clip.path) as source:
                frames = list(source.decode(video=0))
            if not count:
                stream.width, stream.height = frames[0].width, frames[0].height
            length = round((frames[-1].time - frames[0].time) * len(frames) / (len(frames) - 1) * FPS)
            for position in range(length):
                frame = av.VideoFrame.from_ndarray(frames[position * len(frames) // length].to_ndarray(format="rgb24"))
                container.mux(stream.encode(frame))
            times = {"start": count / FPS, "end": (count + length) / FPS}
            events.append({"path": path.name, "label": clip.label, **times, "group": clip.fold})
            count += length
        container.mux(stream.encode())
    return events


def make_sparse(table: pd.DataFrame) -> pd.DataFrame:
    """Keep few clips of `RARE_CLASS` in each fold, and make the other classes background, with each clip twice."""
    parts = []
    for _, clips in table.groupby("fold"):
        is_rare = clips["label"] == RARE_CLASS
        background = clips[~is_rare].assign(label="background")
        parts += [background, background, clips[is_rare][: int(2 * RARE_FRACTION * len(background))]]
    return pd.concat(parts)


def join_dataset(media: Path, dataset: str, folder: Path) -> Path:
    """Write recordings and their events into a folder, unless they are there, and return the path of the events."""
    listing = folder / "events.csv"
    if not listing.exists():
        table = make_sparse(folds_table(media, "rodents")) if dataset == "sparse" else folds_table(media, dataset)
        folder.mkdir(parents=True, exist_ok=True)
        events = []
        for fold, clips in table.sample(frac=1, random_state=0).groupby("fold"):
            count = -(-len(clips) // CLIPS_PER_RECORDING)
            for number in range(count):
                events += join(clips[number::count], folder / f"group{fold}_{number}.mp4")
        pd.DataFrame(events).to_csv(listing, index=False)
    return listing


def accuracy(listing: Path, run: Path, backbone: str) -> dict:
    """Run `fit` with each group as a fold, and return its results and CPU seconds."""
    options = ["--folds", str(pd.read_csv(listing)["group"].nunique()), "--backbone", backbone]
    cost = timed([*FLOWDISTILL, "fit", listing, "-o", run, *options])
    results = json.loads((run / "output/fusions/model/results.json").read_text())
    return results["models"] | {"per_class": results["per_class"], "cpu_seconds": cost["cpu"]}


def timed(command: list) -> dict:
    """Return the wall time and CPU time of a command in seconds, and its peak memory in MiB."""
    start = time.perf_counter()
    _, status, usage = os.wait4(subprocess.Popen(command, stdout=subprocess.DEVNULL).pid, 0)
    assert status == 0, command
    wall, cpu = time.perf_counter() - start, usage.ru_utime + usage.ru_stime
    return {"wall": round(wall, 1), "cpu": round(cpu, 1), "memory": usage.ru_maxrss // 1024}


def speed(folder: Path, minutes: int) -> dict:
    minute, video = folder / "minute.mkv", folder / "long.mkv"
    source = ["-stream_loop", "-1", "-i", folder / "group1_0.mp4", "-t", "60", "-vf", "scale=854:480,fps=30"]
    subprocess.run([*FFMPEG, *source, "-preset", "veryfast", minute], check=True)
    subprocess.run([*FFMPEG, "-stream_loop", str(minutes - 1), "-i", minute, "-c", "copy", video], check=True)
    return {
        "seconds": 60 * minutes,
        "predict": timed([*FLOWDISTILL, "predict", folder / "run", video, "--timeline", "-o", folder / "long.csv"]),
        "decode": timed([*FFMPEG, "-i", video, "-f", "null", "-"]),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("datasets", nargs="*", default=["egogestar", "rodents", "sparse"])
    parser.add_argument("--media", type=Path, default=MEDIA)
    parser.add_argument("--output", type=Path, default=Path("output/timeline"))
    parser.add_argument("--backbone", default="none")
    parser.add_argument(
        "--minutes", type=int, default=10, help="length of the video that is timed on a joined set; 0 skips it"
    )
    arguments = parser.parse_args()
    results = {}
    for dataset in arguments.datasets:
        folder = arguments.output / Path(dataset).stem
        is_real = dataset.endswith(".csv")
        listing = Path(dataset) if is_real else join_dataset(arguments.media.absolute(), dataset, folder)
        results[dataset] = accuracy(listing, folder / "run", arguments.backbone)
        say(f"{dataset}: {results[dataset]}")
    models = results[arguments.datasets[0]]
    if arguments.minutes and not arguments.datasets[0].endswith(".csv"):
        results["speed"] = speed(arguments.output / arguments.datasets[0], arguments.minutes)
    reference = DISTILLED_F1.get(arguments.datasets[0])
    emit("timeline", models["timeline"]["f1_50"], "F1@0.5", reference, conditions=results)


if __name__ == "__main__":
    main()
