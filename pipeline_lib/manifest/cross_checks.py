"""Compare the annotations with what the files say about themselves: their folders, names and durations."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.datasets.annotation_files import DOCUMENT, SUBSET_ALIASES
from pipeline_lib.datasets.matching import (
    YOUTUBE_ID_LENGTH,
    FileIndex,
    class_spelling,
    match,
    unlisted_ids,
    video_stem,
)
from pipeline_lib.datasets.schema import UNLABELED, Finding, ListedVideo, Listing
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.video.content import printable
from pipeline_lib.video.probe import Probe

# The fraction of a subset's videos that must have their folder's usual label for the folders to count as classes.
_MIN_PURITY = 0.9
# Clips are often cut at keyframes, so they can be slightly longer or shorter than annotated.
_TOLERANCE_SECONDS = 2.0


def _folder_name(video: ListedVideo) -> str:
    return video.path.rpartition("/")[0].rpartition("/")[2]


def _labels_of_class_folders(videos: Sequence[ListedVideo]) -> dict[str, str]:
    """Map each folder name to its most common label if the videos are sorted into one folder per class."""
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    for video in videos:
        counts[_folder_name(video)][video.labels[0]] += 1

    labels = {folder: counter.most_common(1)[0][0] for folder, counter in counts.items()}
    num_agreeing = sum(counts[folder][label] for folder, label in labels.items())
    is_one_to_one = len(set(labels.values())) == len(labels) > 1
    return labels if is_one_to_one and num_agreeing >= _MIN_PURITY * len(videos) else {}


def check_class_folders(name: str, videos: Sequence[ListedVideo], classes: Collection[str] | None) -> list[Finding]:
    """Compare the labels with the folders that the videos are in, and warn about single videos that disagree.

    Args:
        name: The dataset's name, for the message.
        videos: The videos, matched to their files.
        classes: The official class names, or None to use the labels that occur.

    Raises:
        UserError: If whole class folders disagree, as they do if a list numbers its classes in the wrong order.
    """
    labeled = [video for video in videos if video.path and video.labels and not video.reason]
    class_names = set(classes or ()).union(*(video.labels for video in labeled))
    # Folders can be numbered from 1 while the classes are numbered from 0, so a number does not name a class.
    by_spelling = {class_spelling(label): label for label in sorted(class_names) if not label.isdecimal()}
    folders = set(map(_folder_name, labeled))
    if len(folders) < 2:
        return []
    named_class = {folder: by_spelling.get(class_spelling(folder)) for folder in folders}
    named_class |= {label: label for label in class_names if not label.isdecimal()}

    by_subset = defaultdict(list)
    for video in labeled:
        if len(video.labels) == 1:
            by_subset[video.subsets[0] or "other"].append(video)
    folder_labels = {subset: _labels_of_class_folders(members) for subset, members in by_subset.items()}

    problems = []
    first_use: dict[str, tuple[str, str]] = {}
    for subset, labels in folder_labels.items():
        for folder, label in labels.items():
            other_subset, other_label = first_use.setdefault(folder, (subset, label))
            if named_class[folder] not in (None, label):
                problems.append(f"the {subset} videos in the folder `{folder}` are labeled `{label}`")
            elif other_label != label:
                problems.append(
                    f"the folder `{folder}` is labeled `{other_label}` in {other_subset}, but `{label}` in {subset}"
                )
    if problems:
        raise UserError(
            f"{name}: the labels contradict {counted(len(problems), 'class folder')}:\n  - "
            + first_few(map(printable, problems), 5, "\n  - ")
            + "\nAll lists must number their classes in the same order, which is that of `annotations.labels` if it is "
            f"set ({DOCUMENT}). Correct the lists or the label map. If the labels are right, rename the folders."
        )

    examples = []
    for video in labeled:
        folder = _folder_name(video)
        expected = named_class[folder] or folder_labels.get(video.subsets[0] or "other", {}).get(folder)
        if expected is not None and expected not in video.labels:
            examples.append(f"{video.id} is labeled {'|'.join(video.labels)}, but is in {folder}/")
    if not examples:
        return []
    found = "Some videos are in the folder of a different class."
    advice = "Correct the annotations or move the files."
    return [
        Finding("class_folders", "warning", found, len(examples), "Their labels are used.", advice, first_few(examples))
    ]


def _subset_findings(listing: Listing, videos: Sequence[ListedVideo], dataset: DatasetConfig) -> Iterator[Finding]:
    """Report videos that no split uses, and videos that are in the folder of a different subset."""
    listed = [video for video in videos if video.id not in listing.drawn]
    unused = [video.id for video in listed if not any(video.subsets)]
    if unused:
        # The official splits of HMDB51 leave some videos out on purpose.
        yield Finding(
            "no_subset",
            "warning" if dataset.num_splits == 1 else "info",
            "Some listed videos are in no subset.",
            len(unused),
            "They are neither trained on nor evaluated.",
            "To use them, list them under `train` or `validation`.",
            first_few(unused),
        )
    if dataset.num_splits > 1:
        return

    folder_subsets = {}
    for folder in {video.path.rpartition("/")[0] for video in listed}:
        # The subset's folder holds either the videos or the class folders.
        subsets = filter(None, (SUBSET_ALIASES.get(part.lower()) for part in reversed(folder.split("/")[-2:])))
        folder_subsets[folder] = next(subsets, None)
    # Holding out a part of a single folder named `train` is no contradiction.
    if not {"train"} < set(filter(None, folder_subsets.values())):
        return

    examples = []
    for video in listed:
        folder = video.path.rpartition("/")[0]
        subset = video.subsets[0]
        # Published test sets count as validation, so only the boundary of the training set is compared.
        is_known = folder_subsets[folder] and subset not in ("", UNLABELED)
        if is_known and (folder_subsets[folder] == "train") != (subset == "train"):
            examples.append(f"{video.id} is listed under {subset}, but is in {folder}")
    if examples:
        yield Finding(
            "subset_folders",
            "warning",
            "Some videos are in the folder of a different subset.",
            len(examples),
            "The annotations decide.",
            "Check that the lists are not swapped, and that they belong to this version of the dataset.",
            first_few(examples, 3),
        )


def _duration_findings(videos: Sequence[ListedVideo], probes: Mapping[str, Probe]) -> Iterator[Finding]:
    """Report files that are too long to be their annotated segment, or too short to contain it."""
    examples = []
    for video in videos:
        probe = probes[video.path]
        if probe.seconds is None or video.start is None or video.end is None:
            continue
        if video.trim:
            excess = video.end - probe.start_offset - probe.seconds
        else:
            excess = probe.seconds - (video.end - video.start)
        if excess > _TOLERANCE_SECONDS:
            examples.append(f"{video.id} ({video.start:g} to {video.end:g} s, in a file of {probe.seconds:.1f} s)")
    if examples:
        yield Finding(
            "durations",
            "warning",
            "The durations of some files do not fit their annotated times.",
            len(examples),
            "A segment ends with its file, and a file that is named after a segment is used whole.",
            "Check that the times are in seconds, and that the files are trimmed as their names say.",
            first_few(examples, 3),
        )


def _file_findings(
    listing: Listing, videos: Sequence[ListedVideo], usable: Collection[str], index: FileIndex, dataset: DatasetConfig
) -> Iterator[Finding]:
    """Account for each video file that is not used: as a second file for a listed video, or as unlisted."""
    # The files of videos that a filter has dropped, and the originals of replaced videos, do match a row.
    replacements = FileIndex(dataset.replacements, index.folders) if dataset.replacements else None
    is_complete = len(videos) == len(listing.videos) and not replacements
    matched = {video.path for video in videos} if is_complete else set(match(listing.videos, index))
    files = index.files()
    if replacements:
        matched.update(match(listing.videos, index, replacements))
        files += replacements.files()
    if index.folders:
        matched.update([path.rpartition("/")[0] for path in files])
    unused = [path for path in dict.fromkeys(files) if path not in matched and printable(path) not in matched]
    if not unused:
        return

    owners = defaultdict(list)
    for video in videos:
        if video.path:
            owners[video_stem(video.path.rpartition("/")[2])].append(video)
            # The replacements in CVDF's copy of Kinetics share only their YouTube ID with the corrupt files.
            if listing.knows_sources and video.id not in usable and len(video.id) > YOUTUBE_ID_LENGTH:
                owners[video.id[:YOUTUBE_ID_LENGTH]].append(video)

    copies = {}
    unlisted = []
    for path in unused:
        stem = video_stem(path.rpartition("/")[2])
        candidates = owners.get(stem) or owners.get(stem[:YOUTUBE_ID_LENGTH] if listing.knows_sources else "", [])
        if len({video.path for video in candidates}) == 1:
            copies[printable(path)] = candidates[0]
        else:
            unlisted.append(printable(path))

    if copies:
        examples = []
        for path, video in sorted(copies.items(), key=lambda item: item[1].id in usable):
            examples.append(f"{path} (for {'' if video.id in usable else 'the unusable '}{video.path})")
        yield Finding(
            "second_files",
            "warning",
            "Some listed videos have a second file of the same name.",
            len({video.id for video in copies.values()}),
            "The second file is ignored.",
            "If it is meant to replace the first, add its folder to the dataset's `replacements`.",
            first_few(examples, 3),
        )
    if unlisted:
        found = f"No row of the annotations names {counted(len(unlisted), 'video')} in the dataset's folders."
        advice = "If they belong to the dataset, add them to the annotations."
        yield Finding("unlisted_files", "warning", found, 0, "They are left out.", advice, first_few(unlisted, 3))


def _list_findings(listing: Listing, dataset: DatasetConfig) -> Iterator[Finding]:
    """Report the importer's warnings, and the lines of the class list and of ``filter.ids`` that match no video."""
    for message in listing.notes.messages():
        yield Finding("annotations", "warning", message, 0, "")

    labels = {label for video in listing.videos for label in video.labels}
    unused = [name for name in listing.classes or () if name not in labels]
    if unused and not dataset.has_boxes:
        yield Finding(
            "unused_classes",
            "warning",
            f"No listed video has {len(unused)} of the {len(listing.classes or ())} classes in the class list.",
            0,
            "The model still gets an output for each.",
            "Check that the class list belongs to these annotations, and that it has no header.",
            first_few(unused),
        )
    yield from filter_id_findings(listing.videos, dataset)


def filter_id_findings(videos: Sequence[ListedVideo], dataset: DatasetConfig) -> list[Finding]:
    """Warn about the lines of ``filter.ids`` that name none of the listed ``videos``."""
    unknown = unlisted_ids(videos, dataset.filter)
    if not unknown:
        return []
    found = f"The annotations do not list {counted(len(unknown), 'ID')} of `filter.ids`."
    advice = "Check that both come from the same release of the dataset."
    return [Finding("unknown_ids", "warning", found, 0, "They are left out.", advice, first_few(unknown))]


def cross_check(
    listing: Listing,
    videos: Sequence[ListedVideo],
    usable: Collection[str],
    probes: Mapping[str, Probe],
    index: FileIndex,
    dataset: DatasetConfig,
) -> list[Finding]:
    """Account for every row and every file, and report where two sources of the same fact disagree.

    Args:
        listing: The annotations.
        videos: The videos that pass the filter, matched to their files.
        usable: The IDs of the accepted videos.
        probes: The probes by path.
        index: The files in the dataset's folders.
        dataset: The dataset's settings.
    """
    accepted = [video for video in videos if video.id in usable]
    findings = [*_list_findings(listing, dataset), *_subset_findings(listing, accepted, dataset)]
    if not dataset.format_entry.often_pretrimmed:
        findings += _duration_findings(accepted, probes)
    # Without annotation files, the importer has listed the folders itself and has reported what it skipped.
    if listing.sources:
        findings += _file_findings(listing, videos, usable, index, dataset)
    return findings
