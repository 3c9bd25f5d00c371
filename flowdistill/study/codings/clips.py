"""Combine the labels of clips in the user's files with those that were given on the page."""

from collections import defaultdict
from collections.abc import Sequence

from flowdistill.study.codings.base import CONFLICT_REFUSAL, MISSING_CLASS_WARNING, Codings, Conflict
from flowdistill.study.codings.edits import Edit, VideoKey
from flowdistill.study.codings.file_format import ClipRecord, CodedVideo, Labels, RecordKey, VideoRecord, rename_clip
from flowdistill.study.codings.store import CodingStore
from pipeline_lib.datasets.matching import video_stem
from pipeline_lib.datasets.schema import UNLABELED, Finding, ListedVideo
from pipeline_lib.utils.errors import UserError, first_few


def describe_labels(labels: Labels | None) -> str:
    """Describe the labels of a clip for a message."""
    return "no label" if labels is None else "|".join(labels) or "none of the classes"


class ClipCodings(Codings):
    """The current labels of clips. Clips with the same content and times share one record.

    Args:
        store: The records of the run.
        videos: The clips with the labels from the user's files.
        files: The file of each clip, or None if it cannot be read.
        unfiltered: All clips of the user's files, if ``videos`` are only a selection of them.
    """

    def __init__(
        self,
        store: CodingStore,
        videos: Sequence[ListedVideo],
        files: Sequence[CodedVideo | None],
        unfiltered: Sequence[ListedVideo] | None = None,
    ) -> None:
        labels = []
        for video in unfiltered or videos:
            stem = video_stem(video.names[0].rpartition("/")[2])
            labels += [(label, f"{stem} {video.start}") for label in video.labels]
        super().__init__(store, labels)
        self.listed = videos
        self.files = files
        self.keys = []
        self._targets: dict[RecordKey, list[int]] = defaultdict(list)
        for target, (video, file) in enumerate(zip(videos, files, strict=True)):
            self.keys.append(RecordKey(VideoKey(file.content if file else "unreadable", video.start, video.end)))
            self._targets[self.keys[-1]].append(target)

    def record(self, target: int) -> ClipRecord | None:
        """Return the record of a clip, if it has one."""
        record = self.store.records.get(self.keys[target])
        return record if isinstance(record, ClipRecord) else None

    def _is_used(self, record: VideoRecord) -> bool:
        return record.key in self._targets

    def revision(self, target: int, coder: str | None = None) -> int:  # noqa: ARG002
        """Return a number that changes with every edit of a clip. Clips have no coders."""
        record = self.record(target)
        return record.step if record else 0

    def _file_labels(self, target: int) -> Labels | None:
        video = self.listed[target]
        return None if UNLABELED in video.subsets else rename_clip(video.labels, self.store.settings.renamed)

    def _to_copy(self, target: int) -> tuple[Labels | None, ...]:
        """Return the distinct labels that the user's files give to a clip and to its copies."""
        return tuple(dict.fromkeys(map(self._file_labels, self._targets[self.keys[target]])))

    def _decision(self, target: int) -> ClipRecord | None:
        """Return the record of a clip, unless it only confirms a label that the label file has changed since."""
        record = self.record(target)
        if record is None or not record.has_labels:
            return None
        is_outdated = record.copied == (record.labels,) and self._file_labels(target) != record.labels
        return None if is_outdated and not record.is_accepted else record

    def labels(self, target: int) -> Labels | None:
        """Return the current labels of a clip, or None if it is unlabeled."""
        record = self._decision(target)
        return record.labels if record else self._file_labels(target)

    def is_accepted(self, target: int) -> bool:
        """Return whether the label of a clip is an accepted suggestion."""
        record = self.record(target)
        return record is not None and record.is_accepted

    def _conflict(self, target: int) -> Conflict | None:
        record = self._decision(target)
        labels = self._file_labels(target)
        if record is None or labels in (record.labels, *record.copied):
            return None
        difference = f"the label file has {describe_labels(labels)}; the page has {describe_labels(record.labels)}"
        return Conflict(target, "", self.listed[target].names[0], difference)

    def _target_conflicts(self) -> list[Conflict]:
        targets = sorted(target for key in self.store.records for target in self._targets.get(key, ()))
        return list(filter(None, map(self._conflict, targets)))

    def _edit(self, target: int, steps: Sequence[Sequence[Edit]]) -> None:
        video = self.listed[target]
        file = self.files[target]
        assert file is not None
        record = self.record(target) or ClipRecord(video=file, start=video.start, end=video.end)
        is_in_conflict = self._conflict(target) is not None

        for edit in (edit for step in steps for edit in step):
            changes: dict[str, object] = {"was_shown": True, "was_random": record.was_random or edit.reason == "random"}
            if edit.action == "keep_file":
                self.store.archive([record])
                record = record.emptied()
            elif edit.action == "keep_page":
                changes["copied"] = self._to_copy(target)
            elif edit.action != "skip":
                if is_in_conflict:
                    raise UserError(CONFLICT_REFUSAL)
                labels = tuple(sorted(set(edit.labels))) if edit.action == "label" else None
                is_accepted = edit.is_accepted or (record.is_accepted and labels == record.labels)
                changes |= {"labels": labels, "copied": self._to_copy(target), "reason": edit.reason}
                changes["is_accepted"] = is_accepted and labels is not None
            record = record.model_copy(update=changes)
        self.store.put(record.model_copy(update={"video": record.video.model_copy(update={"name": file.name})}))

    def videos(self) -> list[ListedVideo]:
        """Return the clips with their current labels. A clip that has got its first label is trained on."""
        videos = []
        for target, video in enumerate(self.listed):
            labels = self.labels(target)
            if labels is None:
                video = video._replace(labels=(), subsets=(UNLABELED,))
            elif UNLABELED in video.subsets:
                video = video._replace(labels=labels, subsets=("train",))
            elif set(labels) != set(video.labels):
                video = video._replace(labels=labels)
            videos.append(video)
        return videos

    def findings(self) -> list[Finding]:
        """Report which of the stored labels are used, and which are in conflict."""
        findings = super().findings()
        num_edited = sum(self.labels(target) != self._file_labels(target) for target in range(len(self.listed)))
        if num_edited:
            problem = "Labels were edited in `review`."
            findings.append(Finding("edits", "info", problem, num_edited, "They replace your own."))
        findings += [Finding("unused_edits", "warning", warning, 0, "") for warning in self.warnings()]
        if self.missing_classes():
            problem = MISSING_CLASS_WARNING.format(first_few(self.missing_classes()))
            findings.append(Finding("missing_classes", "warning", problem, 0, "The clips keep the old class."))
        return findings
