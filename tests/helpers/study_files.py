"""Tiny recordings of a study, and its labels in several formats."""

import json
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from functools import cache, partial
from pathlib import Path

import av
import numpy as np
from flowdistill.labels import scan
from flowdistill.study.extension import StudyExtension
from flowdistill.study.review.session import Session

from flowdistill.fitting.arguments import PendingSources
from flowdistill.fitting.run_folder import RunState
from flowdistill.runs.spec import FitSpec
from pipeline_lib.utils.paths import absolute_path

SECONDS = 12
Bout = tuple[str, float, float]
scan_dataset = partial(scan.scan_dataset, source=StudyExtension())


@cache
def recording_bytes(seed: int, quality: int = 2, seconds: float = SECONDS, width: int = 48) -> bytes:
    """Encode noise at 4 fps. A different ``quality`` gives a different file of the same frames."""
    images = np.random.default_rng(seed).integers(0, 255, (round(4 * seconds), 48, 48), np.uint8)
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "video.mp4")
        with av.open(path, "w") as video:
            options = {"qmin": str(quality), "qmax": str(quality), "threads": "1"}
            stream = video.add_stream("mpeg4", 4, options, width=width, height=width * 2 // 3)
            for image in images:
                video.mux(stream.encode(av.VideoFrame.from_ndarray(image, format="yuv420p")))
            video.mux(stream.encode())
        return path.read_bytes()


def write_recording(path: Path | str, seed: int, **options: float) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_bytes(recording_bytes(seed, **options))


def write_labels(
    path: Path,
    bouts: Mapping[str, Iterable[Bout] | None],
    subjects: Mapping[str, str] = {},
    seconds: Mapping[str, float] = {},
) -> Path:
    """Write the bouts of each video as a CSV or as a BORIS project. None stands for a video that nobody has coded."""
    if path.suffix == ".csv":
        lines = ["path,label,start,end,subset,subject"]
        for video, coded in bouts.items():
            rows = [",,,unlabeled"] if coded is None else [f"{label},{start},{end}," for label, start, end in coded]
            lines += [f"{video},{row},{subjects.get(video, '')}" for row in rows]
        path.write_text("\n".join(lines) + "\n")
        return path

    observations = {}
    for number, (video, coded) in enumerate(bouts.items()):
        events = [[time, subjects.get(video, ""), label, "", ""] for label, *times in coded or () for time in times]
        media = {
            "type": "MEDIA",
            "file": {"1": [video]},
            "media_info": {"length": {video: seconds.get(video, SECONDS)}},
        }
        observations[f"trial {number}"] = media | {"events": events}
    labels = sorted({bout[0] for coded in bouts.values() for bout in coded or ()})
    behaviors = {label: {"code": label, "type": "State event"} for label in labels}
    path.write_text(json.dumps({"behaviors_conf": behaviors, "observations": observations}))
    return path


def refit(
    labels: Path | str = "",
    run: Path | str = "run",
    accept: Sequence[str] = (),
    archive: Sequence[str] = (),
    reset: Sequence[str] = (),
    **options: object,
) -> FitSpec:
    """Run the steps of a successful `fit`, except for feature extraction and training."""
    with PendingSources(Path(absolute_path(run)), labels or run, options, reset, False, StudyExtension()) as sources:
        if accept or archive:
            sources.decide(accept, archive, 1)
        return sources.commit(RunState(spec=sources.check(1)))


def code(session: Session, name: str, bouts: Iterable[Bout], done: tuple[float, float] | None = (0, SECONDS)) -> int:
    """Save what the page saves for the recording whose title contains ``name``, and return the last step."""
    video = next(handle for handle, video in session.labels.videos.items() if name in video.name)
    edits = [{"action": "add", "label": label, "start": start, "end": end} for label, start, end in bouts]
    edits += [{"action": "reviewed", "start": done[0], "end": done[1]}] if done else []
    return [session.save([edit | {"video": video}]) for edit in edits][-1]


def coded_bouts(run: Path | str) -> dict[str, list[Bout]]:
    """Open a run, and return the bouts of each recording by the stem of its first file."""
    session = Session(Path(run))
    session.check_conflicts()
    recordings = session.recordings.codings.recordings()
    return {Path(one.file).stem: [event[:3] for event in one.events] for one in recordings}
