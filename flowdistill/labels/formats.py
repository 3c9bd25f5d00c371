"""Read time-stamped labels from a CSV of events or frames, from ELAN, or from Label Studio."""

import itertools
import os
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeAlias
from urllib.parse import unquote

from flowdistill.labels import boris
from flowdistill.fitting.labels.event_table import EMPTY_FILE, listing_row, read_timed_table
from flowdistill.temporal.events import Row, Span
from pipeline_lib.datasets.annotation_files import finite, read_text
from pipeline_lib.datasets.class_map import ALL_CLASSES, ClassMap
from pipeline_lib.datasets.label_tables import SPLIT_ROLES, select_columns, split_labels
from pipeline_lib.datasets.matching import VIDEO_SUFFIXES, split_suffix
from pipeline_lib.datasets.reserved_labels import ANNOTATED
from pipeline_lib.datasets.schema import UNLABELED, LabelNotes
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import parse_json
from pipeline_lib.utils.storage import local_copy

TABLE_SUFFIXES = (".csv", ".tsv", ".txt", "")
_Tiers: TypeAlias = Mapping[str, Sequence[tuple[Span, str]]]


def _tier_rows(row: Row, tiers: _Tiers, notes: LabelNotes, classes: ClassMap) -> list[Row]:
    """Turn the annotations of ELAN's tiers into copies of ``row``, labeled with their text or with their tier."""
    rows = []
    tiers_by_text = defaultdict(set)
    for tier, annotations in tiers.items():
        for span, text in annotations:
            # A common way to annotate is one tier per class, with empty annotations or a mark.
            labels = [] if tier in classes else split_labels(text)
            rows += [row._replace(label=label, span=span) for label in labels or [tier]]
            for label in filter(classes.rename, labels):
                tiers_by_text[label].add(tier)

    for text, names in tiers_by_text.items():
        if len(names) > 1:
            notes.warn(
                "Several tiers share a label: {}. If the tiers are the classes, name them with --classes.",
                f"{text!r} in {','.join(sorted(names))}",
            )
    if not rows:
        notes.warn(EMPTY_FILE, row.annotation)
        return [row._replace(label=ANNOTATED)]
    has_class_tiers = tiers_by_text.keys() <= {*tiers, ANNOTATED} and any(row.is_event for row in rows)
    return [row._replace(ethogram=frozenset(tiers) if has_class_tiers else None) for row in rows]


def _tiers_by_coder(
    row: Row, tiers: _Tiers, attributes: Mapping[str, Mapping[str, str]], classes: ClassMap
) -> Mapping[str, _Tiers]:
    """Group ELAN's tiers by their annotator if several annotators coded the same class of the same participant."""
    grouped: dict[str, dict[str, Sequence[tuple[Span, str]]]] = defaultdict(dict)
    annotators = defaultdict(set)
    has_free_tier = False
    for tier, annotations in tiers.items():
        annotator = (attributes[tier].get("ANNOTATOR") or "").strip()
        grouped[annotator][tier] = annotations
        for event in _tier_rows(row, {tier: annotations}, LabelNotes(), classes):
            if not event.is_event:
                continue
            label = classes.rename(event.label)
            has_free_tier |= event.label != tier
            if label:
                annotators[attributes[tier].get("PARTICIPANT") or "", label].add(annotator)

    # An annotator whose tiers are all empty saw nothing, unless those tiers are for other classes or participants.
    for annotator, own_tiers in grouped.items():
        for tier in own_tiers if annotator and not any(own_tiers.values()) else ():
            for (participant, label), names in annotators.items():
                is_same_class = has_free_tier or classes.rename(tier) == label
                if is_same_class and participant == (attributes[tier].get("PARTICIPANT") or ""):
                    names.add(annotator)

    is_repeated = any(len(names) > 1 for names in annotators.values())
    if not is_repeated or any("" in names for names in annotators.values()):
        return {row.rater: tiers}
    return {annotator: own_tiers for annotator, own_tiers in grouped.items() if annotator or any(own_tiers.values())}


def _read_elan(path: Path, mapping: Mapping[str, str], notes: LabelNotes, classes: ClassMap) -> Iterator[Row]:
    """Read the annotations of an ELAN file, whose tiers take the place of columns."""
    from pympi.Elan import Eaf

    notes.format = "ELAN"
    with local_copy(path) as file:
        try:
            document = Eaf(file, suppress_version_warning=True)
        except Exception as error:  # pympi raises no narrower type.
            raise ValueError(error) from error
    videos = [media for media in document.media_descriptors if split_suffix(media["MEDIA_URL"])[1] in VIDEO_SUFFIXES]
    if not videos:
        raise UserError(f"{path} is not linked to a video. Add one in ELAN, under Edit → Linked Files.")
    relative = unquote(videos[0].get("RELATIVE_MEDIA_URL", "")).removeprefix("file:/")
    video = os.path.normpath(path.parent / relative) if relative else unquote(videos[0]["MEDIA_URL"])
    # The milliseconds of the video that lie before the start of ELAN's timeline.
    offset = int(videos[0].get("TIME_ORIGIN", 0))
    tiers = {name.lower(): name for name in document.get_tier_names()}
    columns = select_columns(path, tiers, ("label", "rater", "region", *SPLIT_ROLES), mapping, notes)
    label_tiers = [columns["label"]] if "label" in columns else []
    for name, tier in tiers.items():
        is_dependent = document.get_parameters_for_tier(tier).get("PARENT_REF")
        if "label" not in columns and name not in columns.values() and (tier in classes or not is_dependent):
            label_tiers.append(name)
    values = {}
    for role in columns.keys() - {"label"}:
        for annotation in document.get_annotation_data_for_tier(tiers[columns[role]]):
            values[role] = annotation[2].strip()
    row = listing_row(str(path), values, video)._replace(annotation=path.name)

    annotations: dict[str, list[tuple[Span, str]]] = {tiers[name]: [] for name in label_tiers}
    for tier, entries in annotations.items():
        notes.columns[tier.lower()] = "label"
        for start, end, text, *_ in document.get_annotation_data_for_tier(tier):
            entries.append((Span((start + offset) / 1000, (end + offset) / 1000), text))

    attributes = {tier: document.get_parameters_for_tier(tier) for tier in annotations}
    for coder, own_tiers in _tiers_by_coder(row, annotations, attributes, classes).items():
        yield from _tier_rows(row._replace(rater=coder), own_tiers, notes, classes)


def _region_rows(row: Row, region: Mapping[str, Any], fps: float | None, notes: LabelNotes) -> Iterator[Row]:
    """Read a region of ``TimelineLabels``, which counts frames, or of ``Labels`` on a sound track, in seconds.

    ``Choices`` and ``Taxonomy`` label the whole video, and give rows without a span.
    """
    value = region.get("value", {})
    if region["type"] == "labels" and "start" in value:
        for label in value["labels"]:
            yield row._replace(label=label, span=Span(finite(value["start"]), finite(value["end"])))
    elif region["type"] == "timelinelabels":
        if fps is None:
            notes.warn(
                "Label Studio does not export its `frameRate`, which is 24 unless you set it. It is taken to be the "
                "video's own rate. If it was not, add `fps` to the data of each task (docs/labels.md)."
            )
            row = row._replace(unit="ticks")

        rate = fps or 1
        for frames, label in itertools.product(value["ranges"], value.get("timelinelabels", ())):
            # Frames count from 1, and the last one is included.
            yield row._replace(label=label, span=Span((frames["start"] - 1) / rate, frames["end"] / rate))
    elif region["type"] == "choices" and value.get("choices"):
        yield from (row._replace(label=label) for label in value["choices"])
    elif region["type"] == "taxonomy":
        yield from (row._replace(label=branch[-1]) for branch in value["taxonomy"])
    else:
        notes.warn("Label Studio regions of these types are not supported and were skipped: {}.", region["type"])


def _read_label_studio(path: Path, mapping: Mapping[str, str], notes: LabelNotes) -> Iterator[Row]:
    """Read Label Studio's JSON export. The keys of a task's data are its columns."""
    notes.format = "Label Studio"
    tasks: Any = parse_json(read_text(path))
    for task in tasks:
        fields = {key.lower(): str(value) for key, value in task["data"].items()}
        columns = select_columns(path, fields, ("path", "fps", "region", *SPLIT_ROLES), mapping, notes)
        cells = {role: fields[column] for role, column in columns.items()}
        if "path" not in cells:
            raise UserError(f"{path}: say which of {', '.join(fields)} is the video, with `--columns path=NAME`.")

        # Local files are in the query, and a link to storage may be signed.
        video = re.sub(r".*/upload/\d+/|.*\?d=|\?.*", "", cells.pop("path"))
        row = listing_row(f"{path}: task {task.get('id', video)}", cells, unquote(video))
        annotations = [annotation for annotation in task["annotations"] if not annotation.get("was_cancelled")]
        if not annotations:
            yield row._replace(subset=UNLABELED)

        fps = finite(cells["fps"]) if "fps" in cells else None
        for index, annotation in enumerate(annotations):
            # Depending on its version, Label Studio exports either the user's number or the user's record.
            user = annotation.get("completed_by")
            rater = user.get("email", "") if isinstance(user, dict) else user and f"user {user}"
            row = row._replace(annotation=f"annotation {index + 1}", rater=rater or "")
            yield row
            for region in annotation["result"]:
                yield from _region_rows(row, region, fps, notes)


def _read_tool_file(
    path: Path, suffix: str, mapping: Mapping[str, str], notes: LabelNotes, classes: ClassMap
) -> list[Row]:
    if suffix == ".boris":
        return list(boris.read_project(path, mapping, notes))
    if suffix == ".eaf":
        return list(_read_elan(path, mapping, notes, classes))
    rows = list(_read_label_studio(path, mapping, notes))
    if not any(row.label for row in rows) and any(row.subset != UNLABELED for row in rows):
        raise UserError(f"{path} has no TimelineLabels, Labels, Choices or Taxonomy, which are the supported tags.")
    return rows


_TOOLS = {
    ".boris": "a BORIS project",
    ".eaf": "an ELAN file with aligned annotations",
    ".json": "a JSON export of Label Studio",
}


def read_rows(path: Path, mapping: Mapping[str, str], notes: LabelNotes, classes: ClassMap = ALL_CLASSES) -> list[Row]:
    """Read a file of time-stamped labels in any format of docs/labels.md.

    Args:
        path: The file, whose suffix determines the format.
        mapping: The column for each role that was given with ``--columns``.
        notes: Collects the detected format, the role of each column, and warnings.
        classes: Chooses among columns and tiers. The labels of the rows are not renamed yet.
    """
    suffix = split_suffix(path.name.replace(".boris.gz", ".boris"))[1]
    if suffix in _TOOLS:
        description = _TOOLS[suffix]
        try:
            return _read_tool_file(path, suffix, mapping, notes, classes)
        except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError, OSError, EOFError) as error:
            raise UserError(
                f"{path} is not {description}, which is the only kind of {suffix} file that can be read ({error}). "
                "docs/labels.md shows the formats."
            ) from error
    if suffix not in TABLE_SUFFIXES:
        raise UserError(
            f"{path}: labels cannot be read from {suffix} files. Give a CSV, a BORIS project (.boris), an ELAN file "
            "(.eaf) or a JSON export of Label Studio; docs/labels.md shows the formats."
        )
    if boris.is_export(path):
        return list(boris.read_export(path, mapping, notes))
    return read_timed_table(path, mapping, notes, classes)
