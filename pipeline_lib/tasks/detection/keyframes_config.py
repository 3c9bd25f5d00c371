"""Keyframe statuses in action detection datasets."""

LABELED = "labeled"
"""Annotated with boxes."""
EMPTY = "empty"
"""Annotated as having no boxes, so every detection is a false positive."""
EXCLUDED = "excluded"
"""Excluded from evaluation."""
UNNAMED = "unnamed"
"""Within AVA's annotated range but absent from its CSV. Published evaluators differ on whether it counts."""
KEYFRAME_STATUSES = (LABELED, EMPTY, EXCLUDED, UNNAMED)
