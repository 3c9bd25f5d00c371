"""What is finished is not deleted and made again, whether Snakemake saw it finish or the disk gives it now."""

import errno
import os
from base64 import urlsafe_b64encode
from pathlib import Path
from typing import Any

import pytest

from pipeline_lib.errors import UserError
from pipeline_lib.generation.stage import generate
from pipeline_lib.media.shards import ShardPart
from pipeline_lib.planning.current import OLD, described, reconcile


@pytest.fixture
def overlay(planned: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The configuration of two generated videos, which exist."""
    monkeypatch.chdir(tmp_path)
    videos = {"family": "directions", "num_train": 1, "num_validation": 1, "num_frames": 4, "short_side": 32}
    overlay = {"output": str(tmp_path / "output"), "datasets": {"generated": {"generated": videos}}}
    plan = planned(overlay)
    settings = plan.configuration.datasets["generated"].generated
    generate("generated", settings, plan.layout.media_folder("generated"))
    return overlay


def test_an_artifact_that_the_disk_does_not_give_keeps_its_time(planned: Any, overlay: dict[str, Any]) -> None:
    plan = planned(overlay)
    carrier, videos = plan.layout.generated("generated"), plan.layout.media_list("generated", "train")
    before = videos.stat().st_mtime_ns
    carrier.unlink()
    # Reading it is an input/output error.
    carrier.symlink_to("/proc/self/mem")
    with pytest.raises(UserError, match=r"generated\.json does not answer"):
        reconcile(plan)
    assert videos.stat().st_mtime_ns == before


def test_another_users_artifact_is_kept_and_that_is_said(
    planned: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = planned({"output": str(tmp_path / "output")})
    shard = plan.layout.frames("generated", "short64_native", "000")
    with ShardPart(shard, "") as part:
        part.finish({"stage": "extract_frames", "parameters": {}, "code": "of another version"}, [])
    (stale,) = reconcile(plan)
    assert not stale.is_kept and shard.stat().st_mtime == OLD
    utime = os.utime

    def of_another_user(path: Path, times: Any = None, **others: Any) -> None:
        if times is not None or others:
            raise PermissionError(errno.EPERM, os.strerror(errno.EPERM), str(path))
        utime(path)

    monkeypatch.setattr(os, "utime", of_another_user)
    said = described(reconcile(plan), plan.layout)
    assert said.startswith("Kept, although") and "--forcerun" in said
    assert "frames/generated/short64_native: the code of its stage has changed" in said


def test_an_artifact_that_snakemake_did_not_see_finish_is_whole(
    planned: Any, overlay: dict[str, Any], tmp_path: Path
) -> None:
    plan = planned(overlay)
    lists = [plan.layout.media_list("generated", subset) for subset in ("train", "validation")]
    # As Snakemake marks the outputs of a job that has begun.
    folder = tmp_path / ".snakemake" / "incomplete"
    folder.mkdir(parents=True)
    markers = [folder / urlsafe_b64encode(os.fsencode(path)).decode() for path in lists]
    for marker in markers:
        marker.touch()
    overlay["datasets"]["generated"]["generated"]["num_train"] = 2
    assert reconcile(planned(overlay))
    assert all(marker.exists() for marker in markers)
    assert not reconcile(plan)
    assert not any(marker.exists() for marker in markers)
