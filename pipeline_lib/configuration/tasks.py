"""The tasks by which networks are judged, each declared once: what judging needs from the rest of the pipeline.

No other code asks for a task's name: it reads what is declared here. ``pipeline_lib/tasks`` has a folder of each name.
"""

from typing import NamedTuple


class TaskKind(NamedTuple):
    """A task."""

    compares_with: tuple[str, ...] = ()
    """Modalities that predictions are compared with, beside what the network sees."""
    averages: bool = True
    """Whether an ensemble can average its members' predictions, as an evaluation stores them."""
    needs_keyframes: bool = False
    """Whether it judges keyframes with boxes, which only some datasets have."""
    reads_drawings: bool = False
    """Whether it asks how the videos of a generated dataset were drawn, from which their true motion follows."""


TASKS: dict[str, TaskKind] = {
    "classification": TaskKind(),
    "detection": TaskKind(needs_keyframes=True),
    "flow": TaskKind(compares_with=("flow",), averages=False, reads_drawings=True),
}


def streams(seen: str) -> tuple[str, ...]:
    """The modalities of what a network sees: ``rgb+flow`` is both."""
    return tuple(seen.split("+"))


def judged_modalities(task: str, seen: str) -> tuple[str, ...]:
    """The modalities that are read to judge a network: what it sees, and what the task compares with."""
    return tuple(dict.fromkeys((*streams(seen), *TASKS[task].compares_with)))
