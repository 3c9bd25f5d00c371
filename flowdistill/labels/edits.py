"""Read the edit log that ``flowdistill review`` writes, and apply it to a dataset's classes and clips.

The log is an append-only CSV in which later rows take precedence. A row identifies its video by a content digest, so
it still applies after the file is moved or renamed. ``recording_edits`` applies the log to recordings, and
docs/review-reference.md describes the columns.
"""

import csv
import io
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import reduce
from pathlib import Path
from typing import Literal, NamedTuple, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from flowdistill.study.colors import PALETTE
from flowdistill.study.events import Span
from pipeline_lib.datasets.annotation_files import parse_rows
from pipeline_lib.datasets.label_tables import NO_CLASS
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.datasets.schema import TEST, UNLABELED, Finding, ListedVideo
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.storage import as_path
from pipeline_lib.video.content import hash_file
from pipeline_lib.video.probe import Probe

CLIP_ACTIONS = ("label", "unlabel", "skip")
RECORDING_ACTIONS = ("add", "delete", "reviewed", "reject")
STUDY_ACTIONS = ("define", "rename", "key", "train")
"""The actions that concern all videos, including held-out ones."""
CLASS_KEYS = "1234567890qwyahkz"
"""The default keyboard shortcuts of classes. No command of the review page uses these keys."""
MISSING_CLASS_WARNING = (
    "Edits refer to classes that your labels do not have: {}. If you renamed a class, your corrections do not apply to "
    "it yet. Run `flowdistill review`, and click Resolve to choose its new name or to keep it as a separate class."
)
_PRINTABLE = r"^[^\x00-\x1f]*$"


class VideoKey(NamedTuple):
    """Identifies a video by its file's content digest, the seconds of a trimmed clip, and a recording's region."""

    content: str
    start: float | None = None
    end: float | None = None
    region: str = ""


class Edit(BaseModel):
    """A row of the log. The rows of one step, such as moving an event, share an ``id`` and are undone together."""

    model_config = ConfigDict(allow_inf_nan=False)

    id: int = 0
    time: str = ""
    action: Literal[
        "label", "unlabel", "skip",
        "add", "delete", "reviewed", "reject",
        "define", "rename", "key", "train",
        "undo", "redo",
    ]  # fmt: skip
    path: str = ""
    """The video's name at the time of the edit. It is informational only."""
    label: str = Field(default="", pattern=_PRINTABLE)
    """Class names separated by ``|``. For ``reviewed``, these are the classes that were coded; empty means all."""
    start: float | None = Field(default=None, ge=0)
    end: float | None = None
    reason: str = ""
    """Why the clip was shown: ``typical``, ``uncertain``, ``random`` or ``check``. For an event, ``suggestion``."""
    content: str = ""
    region: str = ""
    name: str = Field(default="", pattern=_PRINTABLE)
    """The training coder, or the new key or name of the class ``label``. An empty new name deletes it."""
    coder: str = Field(default="", pattern=_PRINTABLE)
    """The coder whose labels are edited. Empty means the first coder in the label file, or the unnamed coder."""
    author: str = ""
    """Who made the edit: the name given with ``--coder``, or else the login name."""
    source: Literal["", "accepted", "blind"] = ""
    """Whether the label is an accepted suggestion or was made in blind mode. It is empty for other hand labels."""
    multi_label: bool | None = None
    """Whether classes may overlap. If so, an added bout does not imply that the other classes are absent."""

    @model_validator(mode="after")
    def _check_action(self) -> Self:
        if self.action not in ("undo", "redo", *STUDY_ACTIONS) and not self.content:
            raise ValueError("`content` is empty")
        needs_label = self.action in ("label", "add", "delete", "reject", "define", "rename", "key")
        if needs_label and not all(map(str.strip, self.label.split("|"))):
            raise ValueError(f"`{self.action}` needs a label")
        if self.action in RECORDING_ACTIONS and (self.end is None or self.span.start > self.end):
            raise ValueError(f"`{self.action}` needs a start before its end")
        return self

    @property
    def key(self) -> VideoKey:
        """The clip or recording that this edit applies to."""
        if self.action in CLIP_ACTIONS:
            return VideoKey(self.content, self.start, self.end)
        return VideoKey(self.content, region=self.region)

    @property
    def span(self) -> Span:
        """The time span that this edit of a recording applies to."""
        return Span(self.start or 0.0, self.end or 0.0)

    @property
    def is_accepted(self) -> bool:
        """Whether the label was suggested by a model."""
        return self.source == "accepted" or self.reason == "suggestion"

    @property
    def labels(self) -> tuple[str, ...]:
        """The class names in ``label``."""
        return tuple(name.strip() for name in self.label.split("|") if name not in ("", NO_CLASS))


def parse_edit(row: Mapping[str, object], origin: str) -> Edit:
    """Validate a row, whose empty cells take their defaults. ``origin`` names it in the ``UserError``."""
    try:
        return Edit.model_validate({column: cell for column, cell in row.items() if cell != ""})
    except ValidationError as error:
        problem = error.errors()[0]
        raise UserError(" ".join(map(str, [f"{origin}:", *problem["loc"], problem["msg"]]))) from None


def read_log(path: Path) -> list[Edit]:
    """Read all rows of a log, which need not exist yet."""
    if not path.exists():
        return []
    return parse_rows(path, ("id", "action", "content"), lambda row: parse_edit(row, row.origin))


def to_csv(columns: Iterable[str], rows: Iterable[Mapping[str, object]]) -> bytes:
    """Format the given columns of ``rows`` as a UTF-8 CSV."""
    text = io.StringIO()
    writer = csv.DictWriter(text, list(columns), extrasaction="ignore", lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue().encode()


def without_undone(log: Sequence[Edit]) -> list[Edit]:
    """Return the edits in effect. ``undo`` cancels the rows with the same ``id``, and ``redo`` restores them."""
    is_undone = {edit.id: edit.action == "undo" for edit in log if edit.action in ("undo", "redo")}
    return [edit for edit in log if edit.action not in ("undo", "redo") and not is_undone.get(edit.id)]


def held_out_subset(subsets: Iterable[str]) -> str:
    """Return the subset that edits must not change: the test set if there is one, or else the validation set."""
    return TEST if TEST in subsets else "validation"


def latest_labels(edits: Iterable[Edit]) -> dict[VideoKey, Edit]:
    """Return the last ``label`` or ``unlabel`` of each clip."""
    return {edit.key: edit for edit in edits if edit.action in ("label", "unlabel")}


def accepted_clips(edits: Iterable[Edit]) -> set[VideoKey]:
    """Return the clips whose current label is an accepted suggestion, even if the user has confirmed it since."""
    suggested: dict[VideoKey, str] = {}
    for edit in edits:
        if edit.action == "label" and edit.is_accepted:
            suggested[edit.key] = edit.label
        elif edit.action in ("label", "unlabel") and suggested.get(edit.key) != edit.label:
            suggested.pop(edit.key, None)
    return set(suggested)


def edits_by_video(edits: Iterable[Edit], keys: Iterable[VideoKey]) -> dict[VideoKey, list[Edit]]:
    """Return the edits of each video together with the edits that concern all videos, in log order."""
    histories: dict[VideoKey, list[Edit]] = {key: [] for key in keys}
    for edit in edits:
        if edit.action in STUDY_ACTIONS:
            for history in histories.values():
                history.append(edit)
            continue
        key = edit.key
        if key in histories:
            histories[key].append(edit)
    return histories


def rename_labels(labels: Iterable[str], edit: Edit) -> tuple[str, ...]:
    """Apply a ``rename`` to class names, and drop those that it deletes or duplicates."""
    names = (edit.name if label == edit.label else label for label in labels)
    return tuple(dict.fromkeys(filter(None, names)))


class ClassStyle(NamedTuple):
    """The color of a class as ``#rrggbb``, and its keyboard shortcut, which is empty if it has none."""

    color: str
    key: str


def class_styles(classes: Iterable[str], edits: Iterable[Edit]) -> dict[str, ClassStyle]:
    """Return the classes that exist after the edits, in order of creation, with their colors and keys.

    A class keeps its color and key when it is renamed, and when other classes are added or deleted.
    """
    styles: dict[str, ClassStyle] = {}

    def define(names: Iterable[str]) -> None:
        for name in names:
            if name not in styles:
                colors = [style.color for style in styles.values()]
                keys = {style.key for style in styles.values()}
                free_key = next((key for key in CLASS_KEYS if key not in keys), "")
                styles[name] = ClassStyle(min(PALETTE, key=colors.count), free_key)

    define(classes)
    for edit in edits:
        if edit.action in ("label", "add", "define") and edit.label not in styles:
            define(edit.labels)
        elif edit.action == "rename" and edit.label in styles:
            styles = {name: styles.get(name, styles[edit.label]) for name in rename_labels(styles, edit)}
        elif edit.action == "key" and edit.label in styles:
            # If another class has this key, the two classes swap keys.
            for name, style in styles.items():
                if edit.name and style.key == edit.name:
                    styles[name] = style._replace(key=styles[edit.label].key)
            styles[edit.label] = styles[edit.label]._replace(key=edit.name)
    return styles


def edit_classes(classes: Iterable[str], edits: Iterable[Edit]) -> list[str]:
    """Return the names of the classes that exist after the edits, in order of creation."""
    return list(class_styles(classes, edits))


def missing_classes(classes: Collection[str], edits: Sequence[Edit]) -> list[str]:
    """Return the classes that the edits use although neither the user's labels nor the log created them.

    Such a class was usually renamed or removed in the user's label file after the edits were made.
    """
    if not classes:
        return []
    created = {BACKGROUND, *classes, *(edit.label for edit in edits if edit.action == "define")}
    missing: dict[str, None] = {}
    for edit in edits:
        missing |= dict.fromkeys(label for label in edit.labels if label not in created)
        if edit.action == "rename":
            created.add(edit.name)
    return list(missing)


def logged_renames(classes: Collection[str], edits: Sequence[Edit]) -> dict[str, str]:
    """Map each of the ``missing_classes`` to the user's class that the log renames it to, if there is one."""
    renames = {}
    for label in missing_classes(classes, edits):
        name = label
        for edit in edits:
            if edit.action == "rename" and edit.label in (label, name):
                name = edit.name
                if name in classes:
                    renames[label] = name
                    name = label
    return renames


def follow_renames(edits: Iterable[Edit], renames: Mapping[str, str]) -> list[Edit]:
    """Rewrite edits as if the classes in ``renames`` had always had their new names."""
    if not renames:
        return list(edits)
    rewritten = []
    for edit in edits:
        if renames.keys() & edit.labels:
            labels = dict.fromkeys(renames.get(label, label) for label in edit.labels)
            edit = edit.model_copy(update={"label": "|".join(labels)})
        if edit.action == "rename" and edit.name in renames:
            edit = edit.model_copy(update={"name": renames[edit.name]})
        rewritten.append(edit)
    return rewritten


def current_names(labels: Iterable[str], classes: Iterable[str], edits: Sequence[Edit]) -> dict[str, str]:
    """Map a model's classes to their current names. Deleted classes are left out.

    Args:
        labels: The classes at the time of training.
        classes: The classes in the user's label files.
        edits: The edits in effect.
    """
    existing = edit_classes(classes, edits)
    renamings = [edit for edit in edits if edit.action == "rename"]
    current = {}
    for label in labels:
        names: tuple[str, ...] = (label,)
        if label not in existing:
            names = reduce(rename_labels, renamings, names)
        if names and names[0] in existing:
            current[label] = names[0]
    return current


def unapplied_edits(edits: Iterable[Edit], editable: Collection[VideoKey], actions: Collection[str]) -> list[str]:
    """Return the names of the videos whose edits have no effect.

    Args:
        edits: The edits in effect.
        editable: The videos that are in the dataset and not held out.
        actions: ``CLIP_ACTIONS`` or ``RECORDING_ACTIONS``, depending on the kind of dataset.
    """
    names = {}
    for edit in edits:
        if edit.action not in ("skip", *STUDY_ACTIONS) and (edit.action not in actions or edit.key not in editable):
            names[edit.key] = edit.path or edit.content
    return list(names.values())


def _is_sampled(digest: str) -> bool:
    return digest.startswith("sampled-")


def content_aliases(edits: Iterable[Edit], digests: Mapping[str, str]) -> dict[str, str]:
    """Map digests that were logged under another ``probe`` setting to the current ``digests``, which are by file.

    A digest covers a whole file or only its ends. Files are read only if the log has a digest of the other kind.
    """
    unmatched = {edit.content for edit in edits if edit.action in CLIP_ACTIONS} - set(digests.values())
    aliases = {}
    for sampled in {_is_sampled(content) for content in unmatched}:
        for file, digest in digests.items():
            if digest and _is_sampled(digest) != sampled and as_path(file).is_file():
                aliases[hash_file(as_path(file), whole=not sampled)] = digest
    return aliases


def resolve_aliases(edits: Iterable[Edit], aliases: Mapping[str, str]) -> list[Edit]:
    """Replace the digests of edits by their ``content_aliases``."""
    return [
        edit.model_copy(update={"content": aliases[edit.content]}) if edit.content in aliases else edit
        for edit in edits
    ]


def edit_clip(video: ListedVideo, edits: Iterable[Edit], held_out: str) -> ListedVideo:
    """Apply edits to a clip. A newly labeled clip is trained on, and one whose only class is deleted is unlabeled.

    Args:
        video: The clip with the user's own labels.
        edits: The clip's entry in the result of ``edits_by_video``.
        held_out: The held-out subset, in which only class renames are applied.
    """
    is_editable = video.subsets[0] != held_out
    labels = video.labels
    is_labeled = UNLABELED not in video.subsets
    for edit in edits:
        if edit.action == "rename" and edit.label in labels:
            labels = rename_labels(labels, edit)
            is_labeled = is_labeled and bool(labels)
        elif edit.action in ("label", "unlabel") and is_editable:
            labels = edit.labels
            is_labeled = edit.action == "label"

    if not is_labeled:
        return video._replace(labels=(), subsets=(UNLABELED,))
    return video._replace(labels=labels, subsets=("train",) if UNLABELED in video.subsets else video.subsets)


def edit_clips(
    videos: Sequence[ListedVideo], probes: Mapping[str, Probe], path: str
) -> tuple[list[ListedVideo], list[Finding]]:
    """Apply a log to clips, and report which of its edits took effect.

    Args:
        videos: The clips with the user's own labels.
        probes: The probe result of each video file.
        path: The log.
    """
    edits = without_undone(read_log(Path(path)))
    digests = {file: probe.content_digest for file, probe in probes.items()}
    edits = resolve_aliases(edits, content_aliases(edits, digests))
    classes = {label for video in videos for label in video.labels}
    edits = follow_renames(edits, logged_renames(classes, edits))
    keys = [VideoKey(digests[video.path], video.start, video.end) for video in videos]
    histories = edits_by_video(edits, keys)
    held_out = held_out_subset(video.subsets[0] for video in videos)

    edited = []
    editable = set()
    changed = set()
    for video, key in zip(videos, keys, strict=True):
        edited.append(edit_clip(video, histories[key], held_out))
        if video.subsets[0] != held_out and not video.reason:
            editable.add(key)
        if edited[-1] != video:
            changed.add(key)

    findings = []
    applied = editable & changed & latest_labels(edits).keys()
    if applied:
        problem = f"Labels were edited in {path}."
        findings.append(Finding("edits", "info", problem, len(applied), "They replace your own."))
    unused = unapplied_edits(edits, editable, CLIP_ACTIONS)
    if unused:
        problem = f"{path} has edits of videos that are missing, re-encoded, trimmed differently or held out."
        advice = "They stay in that file, and apply again when the videos are back."
        findings.append(
            Finding("unused_edits", "warning", problem, len(unused), "They are not applied.", advice, first_few(unused))
        )
    missing = missing_classes(classes, edits)
    if missing:
        problem = MISSING_CLASS_WARNING.format(first_few(missing))
        num_clips = sum(not set(missing).isdisjoint(video.labels) for video in edited)
        findings.append(Finding("missing_classes", "warning", problem, num_clips, "The clips keep the old class."))
    return edited, findings
