"""Define the labels that have a special meaning in a label file, and therefore cannot name a class."""

BACKGROUND = "background"
"""The class of annotated time without an event, named as in MS-TCN."""
ANNOTATED = "annotated"
"""The label that marks a span as annotated. A recording without such a span is annotated as a whole."""
UNSCORED = "unscored:"
"""The prefix of a label that marks a span in which one class was not annotated, as in ``unscored:freeze``."""
