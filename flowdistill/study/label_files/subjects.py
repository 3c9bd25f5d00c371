"""Take the subject and the cross-validation group of each recording from the sheet or from its labels."""

from collections.abc import Sequence
from dataclasses import replace

from flowdistill.temporal.events import Recording, Row
from pipeline_lib.datasets.schema import LabelNotes

_MERGED = (
    "Subjects are merged: {}. If each has its own arena, pass --region SUBJECT=LEFT,TOP,WIDTH,HEIGHT for each. Animals "
    "that share an arena are not tracked, but in BORIS, --columns label=subject+behavior gives each its own classes."
)
_ONLY_REGIONS = (
    "Some subjects in your labels are used only to choose a region: {}. If they are animals, enter the subject of each "
    "region in the --sheet, so that cross-validation and the results treat each as one animal."
)
_DIFFERENT = "The sheet and your labels name different subjects, and the sheet is used: {}."
_ONLY_ONE = (
    "Your labels name the same subject, {}, in all recordings, so they count as one animal. If that is a role rather "
    "than a name, enter the subjects in the --sheet, or ignore them with `--columns subject=`."
)


def _named_subjects(recording: Recording, rows: Sequence[Row], notes: LabelNotes) -> list[str]:
    """Return the subjects of a recording according to the sheet, or else according to its rows."""
    in_sheet = recording.observation.subject
    names = sorted({row.subject for row in rows} - {""})
    # A name such as `left` can stand for a different animal in every video.
    if recording.region and names == [recording.region.name]:
        if not in_sheet:
            notes.warn(_ONLY_REGIONS, *names)
        names = []

    if len(names) > 1:
        notes.warn(_MERGED, *names)
    elif in_sheet and names not in ([], [in_sheet]):
        notes.warn(_DIFFERENT, f"{in_sheet} rather than {names[0]} in {recording.title}")
    return [in_sheet] if in_sheet else names


def assign_subjects(labeled: Sequence[tuple[Recording, Sequence[Row]]], notes: LabelNotes) -> list[Recording]:
    """Fill in the subject of each recording, and its group unless the labels state one.

    Recordings that share a subject or a BORIS playlist get the same group, even if they are linked only through others.

    Args:
        labeled: Each recording with the rows that it was read from.
        notes: Receives warnings about subjects that are not used as the user may expect.
    """
    subjects = [_named_subjects(recording, rows, notes) for recording, rows in labeled]
    sessions = [sorted({row.session for row in rows} - {""}) for _, rows in labeled]

    # Subjects and sessions are the nodes of a graph, in which each recording connects its own.
    nodes = [
        [(False, name) for name in names] + [(True, name) for name in own]
        for names, own in zip(subjects, sessions, strict=True)
    ]
    components: dict[tuple[bool, str], set[tuple[bool, str]]] = {}
    for connected in nodes:
        members = set(connected).union(*(components.get(node, ()) for node in connected))
        components |= dict.fromkeys(members, members)

    recordings = []
    for (recording, _), names, connected in zip(labeled, subjects, nodes, strict=True):
        component = sorted(components[connected[0]]) if connected else []
        group = "+".join(name for is_session, name in component if is_session == component[0][0])
        observation = replace(recording.observation, subject=names[0] if len(names) == 1 else "")
        recordings.append(replace(recording, observation=observation, group=recording.group or group))

    everybody = {name for names in subjects for name in names}
    if len(everybody) == 1 and sum(map(len, subjects)) > 1 and not any(one.observation.subject for one, _ in labeled):
        notes.warn(_ONLY_ONE, *everybody)
    return recordings
