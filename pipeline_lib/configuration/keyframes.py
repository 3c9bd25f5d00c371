"""What a keyframe of an action detection dataset can be."""

LABELED = "labeled"
"""With boxes."""
EMPTY = "empty"
"""Looked at, and without a box: whatever is detected there is wrong."""
EXCLUDED = "excluded"
"""Not judged."""
UNNAMED = "unnamed"
"""A second of AVA's annotated minutes that its list does not name; published evaluations judge it, or do not."""
KEYFRAME_STATUSES = (LABELED, EMPTY, EXCLUDED, UNNAMED)
