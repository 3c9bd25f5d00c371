"""Read the label files of several coders together. Each file is read on its own, and then they have to agree."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from flowdistill.labels.paths import VideoIndex, checksums, shared_tail
from flowdistill.runs.dataset import Whereabouts
from flowdistill.study.codings.marks import Marks
from flowdistill.study.codings.recordings import describe_difference
from flowdistill.study.label_files.coders import fill_coding
from flowdistill.temporal.events import Coding, Recording, Row, intersect_spans
from flowdistill.temporal.regions import Region, pair_regions
from pipeline_lib.datasets.schema import UNLABELED
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.paths import absolute_path
from pipeline_lib.utils.storage import is_remote


def with_local_paths(
    rows: Sequence[Row], source: str, index: VideoIndex, in_use: Collection[str], whereabouts: Whereabouts
) -> list[Row]:
    """Point rows that may come from another copy of the project at the files here that have the same content.

    Args:
        rows: The rows of one label file.
        source: Its path, or an empty string to look up only the rows that state a checksum.
        index: The videos of the run.
        in_use: The videos that the sheet or an earlier label file names. They are preferred to their duplicates.
        whereabouts: The replacements that the user has accepted, and the videos that are absent.

    Raises:
        UserError: If no video has the checksum that a labeled row states.
    """
    beside = {}
    if source and not is_remote(source):
        beside = {
            path: absolute_path(path, Path(source).parent) for path in {row.path for row in rows if not row.export}
        }
    as_labeled = {path: video.content for path, video in whereabouts.absent.items()}
    contents = checksums(beside.values()) | as_labeled
    wanted = {path: contents[file] for path, file in beside.items() if file in contents}
    wanted |= {row.path: row.export.checksum for row in rows if row.export and row.export.checksum}
    if not wanted:
        return list(rows)

    contents |= checksums({*index.files(), *in_use, *whereabouts.moved.values()}) | as_labeled
    files_by_content = defaultdict(list)
    for file, content in sorted(contents.items()):
        files_by_content[content].append(file)
    for old, new in reversed(whereabouts.replaced):
        files_by_content[old] = files_by_content[new] + files_by_content[old]

    local_paths = {}
    for path, content in wanted.items():
        tails = {file: shared_tail(beside.get(path, path), file) for file in files_by_content[content]}
        ranks = {file: (tail > 0, file in in_use, tail) for file, tail in tails.items()}
        local_paths[path] = max(ranks, key=ranks.__getitem__, default="")

    local_rows = []
    for row in rows:
        file = local_paths.get(row.path, row.path)
        if file:
            local_rows.append(row._replace(path=file, is_located=row.path in local_paths))
        elif row.subset != UNLABELED:
            raise UserError(
                f"{row.origin}: no video in {', '.join(index.roots)} is identical to {row.path}, which was coded. Copy "
                "that video there, pass `--videos FOLDER`, or delete its rows. If you have a converted copy with the "
                "same times, you can also enter its path in those rows, and clear their `checksum`."
            )
    return local_rows


def with_known_classes(sources: Mapping[str, list[Row]]) -> dict[str, list[Row]]:
    """Keep a class that a coder has added in ``review`` from counting as absent in the other label files."""
    rows = [row for source_rows in sources.values() for row in source_rows]
    if len(sources) == 1 or not any(row.export for row in rows):
        return dict(sources)
    classes = frozenset(row.label for row in rows if row.is_event and not row.export)
    return {name: [row._replace(ethogram=row.ethogram or classes) for row in sources[name]] for name in sources}


def _describe_box(region: Region | None) -> str:
    return f"{region.name}={','.join(map(str, region.box))}" if region else "the whole frame"


def _scaled(region: Region, old_size: tuple[int, int], new_size: tuple[int, int]) -> Region:
    x_scale, y_scale = new_size[0] / old_size[0], new_size[1] / old_size[1]
    left, top, width, height = region.box
    return Region(
        region.name, round(left * x_scale), round(top * y_scale), round(width * x_scale), round(height * y_scale)
    )


def check_boxes(
    rows: Iterable[Row], regions: Sequence[Region | None], regions_file: str, size: tuple[int, int] | None
) -> None:
    """Raise ``UserError`` if the exported rows of a video disagree about a box, with each other or with the run.

    Args:
        rows: The rows of the video in all label files.
        regions: The run's regions for that video, where None is the whole frame.
        regions_file: Where they are defined, for the message.
        size: The video's width and height, which may differ from those of the copy that was coded.
    """
    first_rows: dict[tuple[str, tuple[int, int] | None], tuple[str, Region | None]] = {}
    for row in rows:
        if row.export and row.span:
            key = (row.region, row.export.size or size)
            origin, region = first_rows.setdefault(key, (row.origin, row.export.region))
            if region != row.export.region:
                raise UserError(
                    f"{origin} was coded in {_describe_box(region)}, but {row.origin} in "
                    f"{_describe_box(row.export.region)}. If both show the same arena, give them the same `box`. "
                    "Otherwise, correct the `region` in one of the files."
                )

    for (name, coded_size), (origin, region) in first_rows.items():
        namesakes = [other for other in regions if (other.name if other else "") == name]
        if region and namesakes and size and coded_size and coded_size != size:
            # The video may have been cropped or padded too, so only a box that lands on another region is suspect.
            pairs = pair_regions([_scaled(region, coded_size, size)], regions)
            if pairs and regions[pairs[0]] not in namesakes:
                raise UserError(
                    f"{origin} was coded in {_describe_box(region)} on a copy of another size, which corresponds to "
                    f"{_describe_box(regions[pairs[0]])} in {regions_file}. Correct the column `region`. If it is "
                    "right, enter the run's `box` in those rows, and clear their `coded_video`."
                )
        # As on the page, a box can be adjusted without losing its labels.
        elif not pair_regions([region], namesakes):
            raise UserError(
                f"{origin} was coded in {_describe_box(region)}, but {regions_file} has "
                f"{' and '.join(map(_describe_box, regions))} for that video. Give the run the same regions with "
                "--region, or correct the columns `region` and `box`."
            )


def _combine_codings(versions: Mapping[str, Coding], title: str, seconds: float, classes: Iterable[str]) -> Coding:
    """Join one coder's codings from several files. Each two must be equal, or cover different time."""
    earlier: dict[str, Coding] = {}
    for source, coding in versions.items():
        for other_source, other in earlier.items():
            difference = describe_difference({other_source: Marks.of(other), source: Marks.of(coding)}, seconds)
            if difference and intersect_spans(coding.annotated, other.annotated):
                raise UserError(
                    f"{other_source} and {source} disagree about {title}: {difference}. Remove the outdated version "
                    "from its file, or drop the added files with `--reset more_labels`. If two people have coded it, "
                    "name them in a column or BORIS variable called `coder`."
                )
        earlier[source] = coding

    combined, *others = versions.values()
    for coding in others:
        known_classes = tuple(dict.fromkeys([*combined.classes, *coding.classes]))
        is_blind = combined.is_blind and coding.is_blind
        if replace(coding, is_blind=combined.is_blind, classes=combined.classes) != combined:
            combined = fill_coding(combined, coding, classes)
        combined = replace(combined, is_blind=is_blind, classes=known_classes)
    return combined


def combine_files(
    versions: Mapping[str, tuple[Recording, list[Row]]], classes: Collection[str], added: Collection[str]
) -> tuple[Recording, list[Row]]:
    """Combine what each label file says about one observation, and return it with all of its rows.

    Args:
        versions: The observation and its rows according to each file.
        classes: The classes of all files.
        added: The files that follow the first source of the run.

    Raises:
        UserError: If two files disagree about a coder's labels, the group or the subset.
    """
    coded = {source: version for source, version in versions.items() if version[0].codings} or versions
    recordings = {source: recording for source, (recording, _) in coded.items()}
    combined = replace(next(iter(recordings.values())), codings={})

    for role in ("group", "subset"):
        sources = {getattr(recording, role): source for source, (recording, _) in versions.items()}
        stated = {value: source for value, source in sources.items() if value not in ("", UNLABELED)}
        if len(stated) > 1:
            values = " and ".join(f"{value} in {source}" for value, source in stated.items())
            raise UserError(f"The {role} of {combined.title} is {values}. Correct one of these files.")
        if stated:
            setattr(combined, role, next(iter(stated)))

    for coder in dict.fromkeys(coder for recording in recordings.values() for coder in recording.codings):
        codings = {source: one.codings[coder] for source, one in recordings.items() if coder in one.codings}
        title = f"{combined.title} by {coder}" if coder else combined.title
        coding = _combine_codings(codings, title, combined.seconds, sorted(classes))
        is_imported = all(source in added and codings[source].classes for source in codings)
        combined.codings[coder] = replace(coding, is_imported=is_imported)

    rows = [row for _, source_rows in versions.values() for row in source_rows]
    return combined, rows
