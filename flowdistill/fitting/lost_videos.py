"""Report the videos that have disappeared since an earlier fit of a run.

A folder of classes does not say which videos it once had, so the run remembers them outside its cache.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter

from flowdistill.runs.layout import FUSION, RunLayout
from flowdistill.runs.options import run_path_resolver
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import corruption_named
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.datasets.schema import ACCEPTED
from pipeline_lib.manifest.losses import Losses
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.paths import stored_path
from pipeline_lib.video.integrity import readable_status

logger = logging.getLogger(__name__)

EXCLUDE_FROM_FINGERPRINT = True


@dataclass(frozen=True)
class _Video:
    path: str
    digest: str
    labels: list[str]


_VIDEOS = TypeAdapter(dict[str, _Video])


class VideoHistory:
    """The videos of a run's model, and those that have been lost since the user last confirmed a loss.

    Args:
        run: The absolute path of the run, which may be new.
    """

    def __init__(self, run: Path) -> None:
        self._run = run
        self._file = RunLayout(run).video_history()
        self._videos: dict[str, _Video] = {}
        if self._file.is_file() and (run / FUSION).is_file():
            with corruption_named(self._file):
                stored = _VIDEOS.validate_json(self._file.read_bytes())
            resolve = run_path_resolver(run)
            self._videos = {id: replace(video, path=resolve(video.path)) for id, video in stored.items()}
        self._labels = {id: video.labels for id, video in self._videos.items()}

    @contextmanager
    def explaining_errors(self) -> Iterator[None]:
        """If the block refuses the labels, report the videos that are no longer in their place, which may be why."""
        try:
            yield
        except UserError:
            gone = [id for id, video in self._videos.items() if readable_status(video.path) is None]
            if gone:
                logger.warning(Losses(self._labels, gone).describe("this run"))
            raise

    def losses(self, manifest: Path) -> Losses:
        """Compare the earlier videos with those in a manifest's folder. Moved and relabeled videos are not lost."""
        rows = read_table(manifest / MANIFEST, ["id", "path", "status", "content_digest"]).to_pylist()
        digests = {row["content_digest"] for row in rows}
        accepted = {row["id"] for row in rows if row["status"] == ACCEPTED}
        with_file = {row["id"] for row in rows if row["path"]}

        gone = []
        changed = []
        for id, video in self._videos.items():
            if id in accepted or video.digest in digests:
                continue
            if id in with_file:
                changed.append(id)
            elif readable_status(video.path) is None:
                gone.append(id)
        return Losses(self._labels, gone, changed)

    def save(self, manifest: Path, unconfirmed: list[str]) -> None:
        """Store the usable videos in a manifest's folder, along with the lost ones that still count."""
        videos = {id: self._videos[id] for id in unconfirmed}
        for row in read_table(manifest / MANIFEST, ["id", "path", "status", "content_digest", "labels"]).to_pylist():
            if row["status"] == ACCEPTED:
                videos[row["id"]] = _Video(row["path"], row["content_digest"], row["labels"])
        stored = {id: replace(video, path=stored_path(video.path, self._run)) for id, video in videos.items()}
        write_bytes(self._file, _VIDEOS.dump_json(stored))
