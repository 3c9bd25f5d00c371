"""Compare the annotations with what the files say about themselves: their folders, names and durations."""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cache
from itertools import combinations, permutations

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.datasets.annotation_files import DOCUMENT, SUBSET_ALIASES, composed
from pipeline_lib.datasets.matching import YOUTUBE_ID_LENGTH, FileIndex, match, unlisted_ids, video_stem
from pipeline_lib.datasets.schema import UNLABELED, Finding, ListedVideo, Listing
from pipeline_lib.datasets.times import DURATION_TOLERANCE_SECONDS
from pipeline_lib.manifest.summarize import UNGROUPED
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.video.content import printable
from pipeline_lib.video.probe import Probe

# The fraction of a subset's videos that must have their folder's usual label for the folders to count as classes.
_MIN_PURITY = 0.9
# Shorter class names occur in file names by chance.
_MIN_NAME_LENGTH = 3
_NUM_SAMPLED_NAMES = 200


def _spelling(name: str) -> str:
    """Reduce a name to its letters and digits, so that ``SkyDiving`` equals ``sky_diving``."""
    return re.sub(r"[\W_]", "", composed(name).casefold())


class _ClassNames:
    """Recognize the names of classes in paths."""

    def __init__(self, classes: Collection[str]) -> None:
        # Folders can be numbered from 1 while the classes are numbered from 0, so a number does not name a class.
        self._exact = {name for name in classes if not name.isdecimal()}
        self.variants = defaultdict(list)
        for name in sorted(self._exact):
            if _spelling(name) and not _spelling(name).isdecimal():
                self.variants[_spelling(name)].append(name)
        self.named = cache(self._named)

    def _named(self, text: str) -> str | None:
        """Return the class that ``text`` is the name of, or None."""
        if text in self._exact:
            return text
        names = self.variants.get(_spelling(text), [])
        return names[0] if len(names) == 1 else None

    def mentioned(self, file_name: str) -> set[str]:
        """Return the classes that consecutive words of a file name spell, as in ``v_SkyDiving_g01``."""
        words = re.findall(r"[^\W_\d]+|\d+", composed(video_stem(file_name)).casefold())
        phrases = ("".join(words[start:stop]) for start, stop in combinations(range(len(words) + 1), 2))
        return {name for text in phrases if len(text) >= _MIN_NAME_LENGTH for name in self.variants.get(text, ())}


def _class_folders(videos: Sequence[ListedVideo], names: _ClassNames) -> list[str]:
    """Return the name of each video's folder, or that of the folder above if only it is named after a class."""
    paths = [video.path.rpartition("/")[0] for video in videos]
    parts = {path: ["", *path.split("/")][-2:] for path in set(paths)}
    # A folder that holds the whole dataset says nothing about a video, whatever its name.
    is_nested = len({above for above, _ in parts.values() if names.named(above)}) > 1
    folders = {}
    for path, (above, folder) in parts.items():
        folders[path] = above if is_nested and names.named(above) and not names.named(folder) else folder
    return [folders[path] for path in paths]


def _usual_labels(counts: Mapping[str, Counter[str]]) -> dict[str, str]:
    """Map each folder to its most common label, given its label counts. Return {} if the folders mix labels."""
    labels = {folder: counter.most_common(1)[0][0] for folder, counter in counts.items()}
    num_agreeing = sum(counts[folder][label] for folder, label in labels.items())
    return labels if num_agreeing >= _MIN_PURITY * sum(counter.total() for counter in counts.values()) else {}


def _is_one_to_one(labels: Mapping[str, str]) -> bool:
    return len(set(labels.values())) == len(labels) > 1


def _check_whole_folders(name: str, folder_labels: Mapping[str, Mapping[str, str]], names: _ClassNames) -> None:
    """Raise ``UserError`` if a class folder's label in some subset contradicts its name or another subset."""
    problems = []
    first_use: dict[str, tuple[str, str]] = {}
    for subset, labels in folder_labels.items():
        for folder, label in labels.items():
            other_subset, other_label = first_use.setdefault(folder, (subset, label))
            if names.named(folder) not in (None, label):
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


def _check_first_numbers(name: str, videos: Sequence[ListedVideo]) -> None:
    """Raise ``UserError`` if one subset numbers the classes from 0 and another one from 1."""
    labels: dict[str, set[str]] = defaultdict(set)
    for video in videos:
        labels[video.subsets[0] or "other"].update(video.labels)
    for first, second in permutations(labels, 2):
        numbers = list(map(str, range(len(labels[first]) + 1)))
        # Two classes are too few to tell a shift from a class that each subset lacks.
        if len(labels[first]) > 2 and labels[first] == set(numbers[:-1]) and labels[second] == set(numbers[1:]):
            raise UserError(
                f"{name}: the {first} videos have the classes 0 to {numbers[-2]}, but the {second} videos have 1 to "
                f"{numbers[-1]}. All lists must count from 0: subtract 1 from each number of the {second} videos."
            )


def _folder_name_findings(
    usual: Mapping[str, Mapping[str, str]], names: _ClassNames, has_class_list: bool
) -> Iterator[Finding]:
    """Report class folders that share a number, and a class list that names none of them."""
    labels = next(iter(usual.values()), {})
    # Unlike the folders of sessions or subjects, class folders recur in every subset.
    if len(labels) < 2 or any(other != labels for other in usual.values()):
        return
    pairs = [f"{printable(folder)}/ is {label}" for folder, label in labels.items()]
    if len(usual) > 1 and all(map(str.isdecimal, labels.values())) and not _is_one_to_one(labels):
        counts = Counter(labels.values())
        shared = [pair for pair, label in zip(pairs, labels.values(), strict=True) if counts[label] > 1]
        found = "Several class folders have the same class number."
        advice = "Check the numbers in the lists."
        yield Finding("shared_numbers", "warning", found, 0, "They are one class.", advice, first_few(shared))

    has_names = not any(re.search(r"\d", folder) for folder in labels)
    if has_class_list and has_names and _is_one_to_one(labels) and not any(map(names.named, labels)):
        found = "Each class has its own folder, but none is named as in the class list."
        advice = "Check that `annotations.labels` belongs to this dataset."
        yield Finding("class_list", "warning", found, 0, "The class list is used.", advice, first_few(pairs))


def _file_name_findings(videos: Sequence[ListedVideo], names: _ClassNames) -> Iterator[Finding]:
    """Report files that are named after a different class, if the files are generally named after classes."""
    # The name of a recording does not describe each of its segments.
    whole = [video for video in videos if not video.trim]
    sample = whole[:: len(whole) // _NUM_SAMPLED_NAMES + 1]
    mentions = [names.mentioned(video.path.rpartition("/")[2]) for video in sample]
    # A class that every name mentions is part of the dataset's name.
    if len(set(map(frozenset, mentions))) < 2 or sum(map(bool, mentions)) < _MIN_PURITY * len(sample):
        return

    examples = []
    for video in whole:
        mentioned = names.mentioned(video.path.rpartition("/")[2])
        if mentioned and mentioned.isdisjoint(video.labels):
            examples.append(f"{video.id} is labeled {'|'.join(video.labels)}")
    if examples:
        found = "Some files are named after a different class."
        advice = "Check the labels, and that all lists number their classes in the same order."
        used = "Their labels are used."
        yield Finding("file_names", "warning", found, len(examples), used, advice, first_few(examples))


def check_labels(name: str, videos: Sequence[ListedVideo], classes: Collection[str] | None) -> list[Finding]:
    """Compare the labels with each other and with the videos' paths, and warn about single videos that disagree.

    Args:
        name: The dataset's name, for the message.
        videos: The videos, matched to their files.
        classes: The official class names, or None to use the labels that occur.

    Raises:
        UserError: If whole classes disagree, as they do if a list numbers its classes in the wrong order.
    """
    labeled = [video for video in videos if video.path and video.labels and not video.reason]
    names = _ClassNames(set(classes or ()).union(*(video.labels for video in labeled)))
    folders = _class_folders(labeled, names)

    counts: dict[str, dict[str, Counter[str]]] = defaultdict(lambda: defaultdict(Counter))
    for video, folder in zip(labeled, folders, strict=True):
        if len(video.labels) == 1:
            counts[video.subsets[0] or "other"][folder][video.labels[0]] += 1
    usual = {subset: _usual_labels(counters) for subset, counters in counts.items()}
    folder_labels = {subset: labels for subset, labels in usual.items() if _is_one_to_one(labels)}
    _check_whole_folders(name, folder_labels, names)
    _check_first_numbers(name, labeled)

    findings = [*_folder_name_findings(usual, names, classes is not None), *_file_name_findings(labeled, names)]
    if len(set(folders)) < 2:
        return findings

    # A subset whose labels are in disarray does not look sorted into class folders itself, but another subset does.
    known = {folder: label for labels in folder_labels.values() for folder, label in labels.items()}
    examples = []
    for video, folder in zip(labeled, folders, strict=True):
        expected = names.named(folder) or known.get(folder)
        if expected is not None and expected not in video.labels:
            examples.append(f"{video.id} is labeled {'|'.join(video.labels)}, but is in {folder}/")
    if examples:
        found = "Some videos are in the folder of a different class."
        advice = "Correct the annotations or move the files."
        used = "Their labels are used."
        findings.append(Finding("class_folders", "warning", found, len(examples), used, advice, first_few(examples)))
    return findings


def _subset_findings(listing: Listing, videos: Sequence[ListedVideo]) -> Iterator[Finding]:
    """Report videos that no split uses, and videos that are in the folder of a different subset."""
    listed = [video for video in videos if video.id not in listing.drawn]
    num_splits = len(listing.videos[0].subsets)
    unused = [video.id for video in listed if not any(video.subsets)]
    if unused:
        # The official splits of HMDB51 leave some videos out on purpose.
        yield Finding(
            "no_subset",
            "warning" if num_splits == 1 else "info",
            "Some listed videos are in no subset.",
            len(unused),
            "They are neither trained on nor evaluated.",
            "To use them, list them under `train` or `validation`.",
            first_few(unused),
        )
    if num_splits > 1:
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
    """Report files that are too long or far too short to be their annotated segment, or too short to contain it."""
    examples = []
    for video in videos:
        probe = probes[video.path]
        if probe.seconds is None or video.start is None or video.end is None:
            continue
        if video.trim:
            excess = video.end - probe.start_offset - probe.seconds
        elif probe.seconds < (video.end - video.start) / 2:
            # Many clips of Kinetics are somewhat short, because their source video ends early.
            excess = video.end - video.start - probe.seconds
        else:
            excess = probe.seconds - (video.end - video.start)
        if excess > DURATION_TOLERANCE_SECONDS:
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


def _setting_findings(
    listing: Listing, videos: Sequence[ListedVideo], probes: Mapping[str, Probe], dataset: DatasetConfig
) -> Iterator[Finding]:
    """Report the videos for which the dataset's ``group_pattern`` or ``fps`` does not hold."""
    if dataset.group_pattern is not None:
        ids = {video.id for video in videos if UNLABELED not in video.subsets}
        # The groups of ``videos`` include the inferred ones.
        ungrouped = [video.id for video in listing.videos if video.id in ids and not video.group]
        if ungrouped:
            yield Finding(
                UNGROUPED,
                "warning",
                "`group_pattern` gives some videos no group.",
                len(ungrouped),
                "Videos of the same source may be on both sides of the split.",
                "Check that it matches these IDs. It applies to the formats `folder` and `table`.",
                first_few(ungrouped, 3),
            )

    if dataset.fps is not None:
        rates = {video.id: probes[video.path].fps for video in videos}
        examples = [f"{id} ({fps:.4g} fps)" for id, fps in rates.items() if fps and abs(fps / dataset.fps - 1) > 0.05]
        if examples:
            yield Finding(
                "stated_fps",
                "warning",
                f"Some video files do not have the dataset's `fps` of {dataset.fps:g}.",
                len(examples),
                "They are treated as if they had it when their frames are resampled.",
                "Remove it, because it is meant for folders of images. To resample, set `fps` in the frame format.",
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
            option="replacements",
        )
    if unlisted:
        found = f"The dataset's folders hold {counted(len(unlisted), 'video')} that the annotations do not list."
        advice = "If they belong to the dataset, add them to the annotations, or correct the paths there."
        yield Finding("unlisted_files", "warning", found, 0, "They are left out.", advice, first_few(unlisted, 3))


def _list_findings(listing: Listing, dataset: DatasetConfig) -> Iterator[Finding]:
    """Report the importer's warnings, and the lines of the class list and of ``filter.ids`` that match no video."""
    labels = {label for video in listing.videos for label in video.labels}
    for message in listing.notes.messages():
        yield Finding("annotations", "warning", message, 0, "")

    ignored = [column for column, role in listing.notes.columns.items() if column and not role]
    if ignored:
        advice = "To use one, give it a role in the dataset's `columns`, as in {group: subject}."
        yield Finding("ignored_columns", "info", "Some columns are ignored.", 0, "", advice, first_few(ignored))

    unused = [name for name in listing.classes or () if name not in labels]
    if unused and not dataset.has_boxes:
        yield Finding(
            "unused_classes",
            "warning",
            f"No listed video has {len(unused)} of the {len(listing.classes or ())} classes in the class list.",
            0,
            "The model still gets an output for each.",
            "Check that the class list belongs to these annotations.",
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
        videos: The videos that pass the filter, matched to their files but not split yet.
        usable: The IDs of the accepted videos.
        probes: The probes by path.
        index: The files in the dataset's folders.
        dataset: The dataset's settings.
    """
    accepted = [video for video in videos if video.id in usable]
    findings = [*_list_findings(listing, dataset), *_subset_findings(listing, accepted)]
    findings += _setting_findings(listing, accepted, probes, dataset)
    if not dataset.format_entry.often_pretrimmed:
        findings += _duration_findings(accepted, probes)
    # Without annotation files, the importer has listed the folders itself and has reported what it skipped.
    if listing.sources:
        findings += _file_findings(listing, videos, usable, index, dataset)
    return findings
