"""Pin the job keys of ``distill_k400``, because a changed key costs its users GPU-weeks on their next ``git pull``.

After an intended change, say in CHANGELOG.md which stages run again, then run
``UPDATE_GOLDEN=1 pytest tests/unit/pipeline_lib/orchestration/test_job_keys.py``.
"""

import json
import os
from pathlib import Path

import numpy as np
import pytest

from flowdistill.__main__ import main
from pipeline_lib.artifacts import fingerprint, ledger
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.ledger import read_state
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.orchestration.reruns import Reruns

GOLDEN = Path(__file__).parents[3] / "golden" / "job_keys.json"
MANIFEST = "manifests/kinetics400/summary.json"


def write_kinetics(folder: Path) -> dict:
    """Write eight videos and their lists. They are uncompressed, so their bytes do not depend on an encoder."""
    random = np.random.RandomState(0)
    folder.mkdir()
    for subset in ("train", "validation"):
        rows = ["label,youtube_id,time_start,time_end,split"]
        for index in range(4):
            youtube_id = f"{subset:_<10}{index}"
            rows.append(f"{('run', 'walk')[index % 2]},{youtube_id},0,10,{subset}")
            frames = [b"FRAME\n" + random.bytes(32 * 32 * 3 // 2) for _ in range(25)]
            video = b"YUV4MPEG2 W32 H32 F25:1 Ip A1:1 C420jpeg\n" + b"".join(frames)
            (folder / f"{youtube_id}_000000_000010.mp4").write_bytes(video)
        (folder / f"{subset}.csv").write_text("\n".join(rows) + "\n")
    annotations = {subset: str(folder / f"{subset}.csv") for subset in ("train", "validation")}
    return {"annotations": annotations, "videos": [str(folder)], "num_shards": 2}


def job_keys(repository: Path) -> dict[str, str]:
    """Build the manifest in the current folder, and compute the key of every job but the report."""
    changes = {"datasets": {"kinetics400": write_kinetics(Path("kinetics"))}}
    plan = load_plan(repository, changes=changes, requested=["distill_k400"])
    reruns = Reruns(plan)
    assert main(reruns.arguments(MANIFEST, "run-test", 1)) == 0

    def parts(name: str) -> dict[str, str]:
        # The contents of shards and weights are covered by the other golden records.
        return read_state(plan.layout, name).parts if name == MANIFEST else {ledger.CONTENT: name}

    keys = {}
    for name in sorted(reruns.closure(["report/distill_k400.html"])[1:]):
        job = reruns.job(name)
        # Local edits are left out, as they are once the lock is current.
        code = fingerprint.code_identity(job.stage, job.modules, job.parameters) | {"edits": {}}
        keys[name] = digest(ledger.describe(job, code, ledger.State(), parts))
    return keys


def test_the_job_keys_of_distill_k400_do_not_change(
    repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    keys = job_keys(repository)
    if os.environ.get("UPDATE_GOLDEN"):
        GOLDEN.write_text(json.dumps(keys, indent=2) + "\n")
    assert keys == json.loads(GOLDEN.read_text()), __doc__
