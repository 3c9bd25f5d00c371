"""Find the evaluations of a model without the configuration, so that inference can reproduce them.

The folder of a replicate keeps the results of protocols that are no longer configured, and changing back to one of them
runs no job. The workflow therefore records which protocol comes first in each experiment's ``protocols``.
"""

from collections.abc import Mapping
from pathlib import Path

from pipeline_lib.artifacts.checksums import read_checked_json, write_checked_json
from pipeline_lib.artifacts.layout import SCORES, Layout
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.provenance import read_record

EXCLUDE_FROM_FINGERPRINT = True


def main_protocols(layout: Layout) -> dict[str, str]:
    """Return the name of each experiment's first protocol, as of the last time that its results were requested."""
    path = layout.protocols()
    return dict(read_checked_json(path)["protocols"]) if path.is_file() else {}


def remember_protocols(layout: Layout, protocols: Mapping[str, str]) -> None:
    """Update ``main_protocols`` for the given experiments."""
    if not protocols.items() <= main_protocols(layout).items():
        with artifact_lock(layout.protocols()):
            write_checked_json(layout.protocols(), {"protocols": {**main_protocols(layout), **protocols}})


def was_computed_from(evaluation: Path, content_digest: str | None) -> bool:
    """Return whether an artifact was an input of the evaluation in a folder. Without a record, assume that it was."""
    record = read_record(evaluation / SCORES)
    return record is None or content_digest in record["inputs"].values()
