"""Define the labels that have a special meaning in a label file, and therefore cannot name a class."""

BACKGROUND = "background"
"""The class of annotated time without an event, named as in MS-TCN."""
ANNOTATED = "annotated"
"""The label that marks a span as annotated. A recording without such a span is annotated as a whole."""
UNSCORED = "unscored:"
"""The prefix of a label that marks a span in which nobody scored one class, as in ``unscored:freeze``."""
ACCEPTED = "accepted:"
"""The prefix of a label that marks a span that is known only because a suggestion was accepted."""
ASSISTED = "assisted:"
"""The prefix of a label that marks a span that was coded with the help of a model's suggestions."""
MARKERS = (UNSCORED, ACCEPTED, ASSISTED)
"""The prefixes of labels that describe how a class was coded, and are not events."""
