"""Inference of source groups (same original video, subject or session) from file names.

Clips from one source are correlated, so splitting a source between train and validation leaks data.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from pipeline_lib.data.datasets.custom import group_of
from pipeline_lib.data.manifest.schema import ListedVideo

# Generic prefixes from cameras and editors, which do not identify a source.
_GENERIC_PREFIXES = "img|image|mvi|dsc[nf]?|vid|video|mov|movie|pxl|gopr|gx|gh|dji|clip|film|rec|recording"


class Rule(NamedTuple):
    """A naming convention that identifies sources.

    Attributes:
        pattern: Value for the dataset's ``group_pattern``.
        about: Description of what a source is, phrased to complete a sentence.
        is_shared: Whether the rule applies only if sources span several classes.
    """

    pattern: str
    about: str
    is_shared: bool = False


RULES = (
    Rule(r"(v_\w+_g[0-9]+)_c[0-9]+$", "a group of UCF101's names (v_Class_gNN_cNN): clips of one video"),
    Rule(
        r"(?:^|/)([^/]+?)_[a-z_]+_[fuhl]_(?:cm|nm)_np[0-9]_(?:fr|ba|le|ri)_(?:goo|med|bad)_[0-9]+$",
        "the movie that HMDB51's names begin with",
    ),
    Rule(r"S[0-9]{3}C[0-9]{3}(P[0-9]{3})R[0-9]{3}A[0-9]{3}", "a person of NTU RGB+D's names (P001 …)"),
    Rule(
        r"(?i)(?:^|[/_-])((?:person|subject|subj|actor|user|participant)[_-]?[0-9]+)", "a person that the names number"
    ),
    Rule(r"(?:^|/)([\w-]{11})_[0-9]{6}_[0-9]{6}$", "a YouTube video, of which the files are parts (id_start_end)"),
    Rule(
        rf"(?:^|/)(?!(?i:{_GENERIC_PREFIXES})[_. -]*[0-9]+$)"
        r"([^/]*[^/0-9_. -])[_. -]+(?:part|clip|cut|segment|scene|shot|take|p|c|s)?[_. -]?[0-9]+$",
        "what stands before the number at the end of a name: parts of one video",
    ),
    Rule(
        r"([0-9]+)$",
        "the number at the end of a name, which the classes share: a round of recording, or a person",
        is_shared=True,
    ),
)
_MIN_MATCHED_FRACTION = 0.9


def sources_of(videos: Sequence[ListedVideo], pattern: str) -> dict[str, set[tuple[str, ...]]]:
    """Map each source matched by ``pattern`` to its classes. An unmatched video is its own source."""
    classes_by_source: dict[str, set[tuple[str, ...]]] = defaultdict(set)
    for video in videos:
        classes_by_source[group_of(video.id, pattern) or video.id].add(video.labels)
    return classes_by_source


def _fits(videos: Sequence[ListedVideo], rule: Rule) -> bool:
    matched = sum(bool(group_of(video.id, rule.pattern)) for video in videos)
    sources = sources_of(videos, rule.pattern)
    if matched < _MIN_MATCHED_FRACTION * len(videos) or len(sources) == len(videos):
        return False
    classes = {video.labels for video in videos}
    # Each class needs one source for training and one for validation.
    if any(sum(labels in source_classes for source_classes in sources.values()) < 2 for labels in classes):
        return False
    shared = sum(len(source_classes) > 1 for source_classes in sources.values())
    return not rule.is_shared or shared >= len(sources) / 2


def recognized(videos: Sequence[ListedVideo]) -> Rule | None:
    """Return the first rule that identifies the videos' sources, or None.

    A rule applies if it matches 90% of the names, some source has several videos, and each class has at least two
    sources. Bare numbers count as sources only if at least half of them occur in several classes.
    """
    return next((rule for rule in RULES if _fits(videos, rule)), None)
