"""Tell the user how their labels were read, and what looks wrong in them."""

import shutil
import textwrap
from collections import Counter
from pathlib import Path

from flowdistill.fitting.labels.reading import Labels
from pipeline_lib.utils.errors import counted, first_few

_MAX_CLASSES = 60


def describe_labels(labels: Labels, without: tuple[str, ...] = ()) -> str:
    """Return lines for the terminal about the classes, columns, groups and so on, ``without`` some titles."""
    notes = labels.listing.notes
    source = first_few(labels.listing.sources) or Path(labels.dataset.videos[0]).name
    group_sizes = Counter(video.group for video in labels.videos if video.group)
    groups = [f"{group} ({count})" for group, count in group_sizes.most_common()]
    subsets = Counter(video.subsets[0] for video in labels.videos)

    used = [name if name == role else f"{name} as {role}" for name, role in notes.columns.items() if role]
    ignored = ", ".join(name for name, role in notes.columns.items() if name and not role)
    roles = ", ".join(role for role in notes.free_roles if role != "subset_1")
    if ignored and roles:
        ignored += f". To use one, pass --columns ROLE=NAME (roles: {roles})."

    lines = [
        ("Labels", f"{counted(len(labels.videos), labels.noun)} in {source} ({notes.format})"),
        ("Classes", first_few(labels.class_sizes(), _MAX_CLASSES)),
        ("Columns", ", ".join(used)),
        ("Ignored", ignored),
        ("Groups", f"{len(groups)}: {first_few(groups)}" if groups else "none given"),
        ("Subsets", "; ".join(f"{name} ({count})" for name, count in subsets.most_common())),
        *labels.details().items(),
        *(("Warning", warning) for warning in notes.messages()),
    ]
    wrapper = textwrap.TextWrapper(shutil.get_terminal_size().columns, break_on_hyphens=False, break_long_words=False)
    wrapper.subsequent_indent = " " * 13
    return "\n".join(wrapper.fill(f"{title + ':':<13}{text}") for title, text in lines if text and title not in without)
