"""Read the label files of several coders together. Each file is read on its own, and then they have to agree."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import chain, combinations

from flowdistill.labels.paths import VideoIndex, checksums, shared_tail
from flowdistill.runs.dataset import Whereabouts
from flowdistill.study.codings.marks import Marks
from flowdistill.study.codings.recordings import describe_difference
from flowdistill.study.label_files.coders import fill_coding, known_spans
from flowdistill.temporal.events import Coding, Recording, Row, intersect_spans
from flowdistill.temporal.regions import Region, pair_regions
from pipeline_lib.datasets.schema import UNLABELED
from pipeline_lib.utils.errors import UserError


def with_local_paths(
    rows: Sequence[Row], indexes: Sequence[VideoIndex], in_use: Collection[str], whereabouts: Whereabouts
) -> list[Row]:
    """Point the rows that state a checksum at the files that have this content, wherever they are in the study.

    Args:
        rows: The rows of one label file.
        indexes: The videos of each label file. The first are those of the run.
        in_use: The videos that the sheet or an earlier label file names. They are preferred to their duplicates.
        whereabouts: The replacements that the user has accepted, and the videos that are absent.

    Raises:
        UserError: If no video has the checksum that a labeled row states.
    """
    wanted = {row.path: row.export.checksum for row in rows if row.export and row.export.checksum}
    if not wanted:
        return list(rows)

    in_study = {*indexes[0].files(), *in_use, *whereabouts.moved.values(), *whereabouts.absent}
    contents = checksums(in_study.union(*(index.files() for index in indexes)))
    contents |= {path: video.content for path, video in whereabouts.absent.items()}
    files_by_content = defaultdict(list)
    for file, content in sorted(contents.items()):
        files_by_content[content].append(file)
    for old, new in reversed(whereabouts.replaced):
        files_by_content[old] = files_by_content[new] + files_by_content[old]

    local_paths = {}
    for path, content in wanted.items():
        tails = {file: shared_tail(path, file) for file in files_by_content[content]}
        ranks = {file: (file in in_study, tail > 0, file in in_use, tail) for file, tail in tails.items()}
        local_paths[path] = max(ranks, key=ranks.__getitem__, default="")

    local_rows = []
    for row in rows:
        file = local_paths.get(row.path, row.path)
        if file:
            local_rows.append(row._replace(path=file, is_located=row.path in local_paths))
        elif row.subset != UNLABELED:
            raise UserError(
                f"{row.origin}: no video in {indexes[0].roots[0]} is identical to {row.path}, which was coded. Copy "
                "that video there, pass `--videos FOLDER`, or delete its rows. If you have a converted copy with the "
                "same times, you can also enter its path in those rows, and clear their `checksum`."
            )
    return local_rows


def set_known_classes(sources: Mapping[str, dict[str, list[Row]]]) -> None:
    """Keep a class from counting as absent in a table that has not scored it. The rows are keyed by source and video.

    That is the case if a coder has added the class in ``review``, or if there is one file per behavior.
    """
    rows = {name: list(chain(*by_video.values())) for name, by_video in sources.items()}
    default = None
    if len(sources) > 1 and any(row.export for row in chain(*rows.values())):
        default = frozenset(row.label for row in chain(*rows.values()) if row.is_event and not row.export)

    classes, videos = {}, {}
    for name, by_video in sources.items():
        ethograms = {row.ethogram for row in rows[name] if row.ethogram}
        classes[name] = frozenset(row.label for row in rows[name] if row.is_event).union(*ethograms)
        videos[name] = {video for video in by_video if any(row.is_event for row in by_video[video])}

    for name, by_video in sources.items():
        is_divided = any(videos[name] & videos[other] and not classes[name] & classes[other] for other in sources)
        scored = classes[name] if is_divided else default
        for video in by_video if scored is not None else ():
            by_video[video] = [row._replace(ethogram=row.ethogram or scored) for row in by_video[video]]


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


def _combine_codings(versions: Mapping[str, Coding], title: str, seconds: float, classes: Sequence[str]) -> Coding:
    """Join one coder's codings from several files. Each two must be equal, or cover different time or classes."""
    for pair in map(dict, combinations(versions.items(), 2)):
        first, second = pair.values()
        shared = {label for label in classes if intersect_spans(known_spans(first, label), known_spans(second, label))}
        marks = {}
        for source, coding in pair.items():
            marks[source] = Marks.of(replace(coding, events=[one for one in coding.events if one.label in shared]))
        difference = describe_difference(marks, seconds)
        if shared and difference:
            raise UserError(
                f"{' and '.join(pair)} disagree about {title}: {difference}. Remove the outdated version from its "
                "file. If two people have coded the same classes, name them in a column or BORIS variable called "
                "`coder`. If the files complete each other, merge them into one. To stop reading a file, remove it "
                "from the command or from `more_labels` in the run's config.yaml."
            )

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
