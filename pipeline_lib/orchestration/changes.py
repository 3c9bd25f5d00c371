"""Compare the descriptions of jobs. This module also runs inside jobs, so it must have few dependencies."""

import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.code_choices import code_changes
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.ledger import Job, earlier_jobs
from pipeline_lib.config.base import flatten
from pipeline_lib.utils.errors import first_few

MAX_CHANGES = 3


def differences(old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    """Yield each value that differs between two nested mappings, as in ``objective.distill_weight: 100.0 → 1.0``."""
    old = flatten(old)
    new = flatten(new)
    for key in sorted(old | new):
        before = old.get(key, "default")
        after = new.get(key, "default")
        if before != after:
            is_digest = re.fullmatch("[0-9a-f]{64}", str(after))
            yield f"{key} changed" if is_digest else f"{key}: {before!s:.60} → {after!s:.60}"


def describe_changes(old: Mapping[str, Any], new: Mapping[str, Any]) -> str:
    """Summarize how the parameters, code and inputs of two job descriptions differ. Return "" if they are equal."""
    changes = list(differences(old["parameters"], new["parameters"]))
    changes += code_changes(old["code"], new["code"])
    labels = sorted(old["inputs"] | new["inputs"])
    changes += [f"{label} changed" for label in labels if old["inputs"].get(label) != new["inputs"].get(label)]
    return first_few(changes, MAX_CHANGES)


def resume_conflict(layout: Layout, job: Job, describe: Callable[[dict[str, Any]], dict[str, Any]]) -> str:
    """Return a message if a training's entry in ``resume`` belongs to other settings or data, or else "".

    Args:
        layout: The output root.
        job: The job.
        describe: Returns the job's description. Inputs that are not known yet are taken from its argument.
    """
    resume = job.parameters.get("resume")
    if resume is None:
        return ""

    # The labels in `videos` follow the experiment's dataset, so they do not identify the entry.
    videos = resume["videos"]
    jobs = earlier_jobs(layout, job.name)
    uses = [earlier for earlier in jobs if earlier["parameters"].get("resume", {}) | {"videos": videos} == resume]

    # An attempt accepts other videos only for the entry that it was raised in, and not for a later edit of it.
    used_attempts = {earlier["parameters"].get("resume", {}).get("attempt") for earlier in jobs}
    is_accepted = "attempt" in resume and (bool(uses) or resume["attempt"] not in used_attempts)

    # A code edit has its own question, whose answer may be to keep the result.
    changes = [describe_changes(use, describe(use) | {"code": use["code"]}) for use in uses]
    if changes and all(changes):
        problem = f"the training has changed since this entry was first used ({changes[0]})"
    elif not is_accepted and videos.items() - describe({"inputs": videos})["inputs"].items():
        problem = "the checkpoint was trained on other videos or labels, which may include some that are now held out"
    else:
        return ""

    key = f"resume.{Path(job.name).parent.relative_to('experiments')}"
    return (
        f"{key}: {problem}. To train from step 0, remove the entry. To continue from its checkpoint anyway, set "
        f"{key}.attempt to {resume.get('attempt', 1) + 1}."
    )
