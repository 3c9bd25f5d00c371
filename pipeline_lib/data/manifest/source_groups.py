"""File name patterns that identify a video's source: the original video, a subject or a session."""

import re

# Generic prefixes from cameras and editors, which do not identify a source.
_GENERIC_PREFIXES = "img|image|mvi|dsc[nf]?|vid|video|mov|movie|pxl|gopr|gx|gh|dji|clip|film|rec|recording"
_PART_NUMBER = r"[_. -]+(?:part|clip|cut|segment|scene|shot|take|p|c|s)?[_. -]?[0-9]+$"

SOURCE_PATTERNS = (
    # UCF101: v_Class_g01_c01
    r"(v_\w+_g[0-9]+)_c[0-9]+$",
    # HMDB51: Movie_class_f_cm_np1_fr_med_0
    r"(?:^|/)([^/]+?)_[a-z_]+_[fuhl]_(?:cm|nm)_np[0-9]_(?:fr|ba|le|ri)_(?:goo|med|bad)_[0-9]+$",
    # NTU RGB+D, by person
    r"S[0-9]{3}C[0-9]{3}(P[0-9]{3})R[0-9]{3}A[0-9]{3}",
    r"(?i)(?:^|[/_-])((?:person|subject|subj|actor|user|participant)[_-]?[0-9]+)",
    # YouTube id, start and end
    r"(?:^|/)([\w-]{11})_[0-9]{6}_[0-9]{6}$",
    # lobby_part3
    rf"(?:^|/)(?!(?i:{_GENERIC_PREFIXES})[_. -]*[0-9]+$)([^/]*[^/0-9_. -]){_PART_NUMBER}",
    # cage1_6_20_88642, VID_20240101_120000
    rf"(?:^|/)([^/]*[^/0-9][0-9]+){_PART_NUMBER}",
)
"""Values for :func:`group_of`, the most specific first."""


def group_of(id: str, pattern: str | None) -> str:
    """Return the capture groups of ``pattern`` in a video ID, joined by ``/``, or "" if it does not match."""
    match = re.search(pattern, id) if pattern is not None else None
    return "/".join(part for part in match.groups() if part) if match is not None else ""
