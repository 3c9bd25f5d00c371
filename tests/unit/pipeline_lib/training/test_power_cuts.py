"""Test recovery from a power cut, which can leave the last writes zeroed, truncated, partial or missing.

A resumed run must produce the same bytes as an uninterrupted one.
"""

import json
import shutil
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from loopback_server import loopback_server
from packed_set import PackedSet, make_packed_set, tiny_training

from pipeline_lib.artifacts.checksums import with_checksum
from pipeline_lib.config.data import SyntheticConfig
from pipeline_lib.config.download import Download
from pipeline_lib.download.stage import run_download
from pipeline_lib.synthetic.stage import generate
from pipeline_lib.tasks.classification.scores import LabeledVideo, finish_scores
from pipeline_lib.tasks.files import PartialPredictions
from pipeline_lib.training.checkpoints import CheckpointPolicy
from pipeline_lib.training.train import train
from pipeline_lib.video.shards import ShardPart

IDS = [f"v{number}" for number in range(6)]
QUIETLY = settings(max_examples=60, deadline=None, suppress_health_check=list(HealthCheck))


def cut(content: bytes, safe: int, data: st.DataObject) -> bytes:
    """Simulate a power cut on a file whose first ``safe`` bytes are on disk: zero, truncate or partly keep the rest."""
    late = content[safe:]
    how = data.draw(st.sampled_from(["zero", "cut", "reorder", "nothing", "longer"]), label="how")
    middle = data.draw(st.integers(0, len(late)), label="where")
    if how == "zero":
        return content[: safe + middle] + bytes(len(late) - middle)
    if how == "reorder":
        return content[:safe] + bytes(middle) + late[middle:]
    if how == "longer":
        return content + bytes(4096)
    return content[: safe + middle] if how == "cut" else content[:safe]


def frames(final: Path, ids: Iterable[str], finish: bool) -> None:
    with ShardPart(final, "origin") as part:
        for id in ids:
            if id not in part.done:
                number = IDS.index(id)
                if number == 4:
                    part.reject(id, "torn")
                else:
                    part.append(id, [bytes([number, frame]) * 9 for frame in range(3 + number)], 4, 4, 25.0)
        if finish:
            part.finish({"stage": "test"}, IDS)


def scores(final: Path, ids: Iterable[str], finish: bool) -> None:
    with PartialPredictions(final, "origin") as part:
        for id in ids:
            if id not in part.done:
                logits = np.arange(6, dtype=np.float32).reshape(2, 3) + IDS.index(id)
                part.add(id, np.array([0, 5]), np.zeros(2, np.int8), logits)
        if finish:
            finish_scores(
                part, [LabeledVideo(id, "validation", ("a",)) for id in IDS], ("a", "b", "c"), {"stage": "test"}
            )
            part.remove()


@pytest.mark.slow
@pytest.mark.parametrize("make", [frames, scores])
def test_partial_frames_motion_and_scores_resume_to_identical_bytes(
    make: Callable[[Path, Iterable[str], bool], None], tmp_path: Path
) -> None:
    make(tmp_path / "whole.h5", IDS, True)
    whole = (tmp_path / "whole.h5").read_bytes()

    @QUIETLY
    @given(st.data())
    def check(data: st.DataObject) -> None:
        with tempfile.TemporaryDirectory() as name:
            final = Path(name) / "whole.h5"
            num_safe = data.draw(st.integers(0, 5), label="items on the disk")
            make(final, IDS[:num_safe], False)
            folder = final.parent / ".whole.h5.part"
            safe = {file: (folder / file).stat().st_size for file in ("blob", "journal")}
            make(final, IDS[:5], False)
            for file, size in safe.items():
                path = folder / file
                path.write_bytes(cut(path.read_bytes(), size, data))
            make(final, IDS, True)
            assert final.read_bytes() == whole and not folder.exists()

    check()


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    return make_packed_set(tmp_path_factory.mktemp("set"), num_train=8, num_validation=4, num_shards=1)


@pytest.mark.slow
def test_training_resumes_after_any_corruption_of_its_checkpoints_and_log(
    packed: PackedSet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = tiny_training(packed, recipe={"steps": 4, "save_every": 1, "keep_checkpoints": 2})
    assert train(spec, packed.root, tmp_path / "whole", 0) == 0

    class LostPowerError(Exception):
        pass

    save = CheckpointPolicy.save

    def lose_power(self: CheckpointPolicy, step: int, *rest: object) -> None:
        save(self, step, *rest)  # type: ignore[arg-type]
        if step == 3:
            raise LostPowerError

    monkeypatch.setattr(CheckpointPolicy, "save", lose_power)
    with pytest.raises(LostPowerError):
        train(spec, packed.root, tmp_path / "cut", 0)
    monkeypatch.undo()
    last, log = "checkpoints/step_000000003.pt", "checkpoints/metrics.jsonl"
    size = (tmp_path / "cut" / last).stat().st_size
    ruins: dict[str, Callable[[bytes], bytes]] = {
        last: lambda content: content[: size // 2] + bytes(size - size // 2),
        log: lambda content: content[:30] + bytes(len(content) - 30),
    }
    for number, ruined in enumerate(((last,), (log,), (last, log))):
        folder = tmp_path / f"cut{number}"
        shutil.copytree(tmp_path / "cut", folder)
        for name in ruined:
            path = folder / name
            path.write_bytes(ruins[name](path.read_bytes()))
        if number == 2:
            # Give the previous checkpoint a wrong step in its header. It is rejected too, so training restarts.
            path = folder / "checkpoints/step_000000002.pt"
            path.write_bytes(path.read_bytes().replace(b'"step": 2', b'"step": 3', 1))
        assert train(spec, packed.root, folder, 0) == 0
        for name in ("weights.safetensors", "metrics.jsonl"):
            assert (folder / name).read_bytes() == (tmp_path / "whole" / name).read_bytes(), (ruined, name)


def test_a_synthetic_dataset_is_regenerated_after_any_corruption(tmp_path: Path) -> None:
    small = SyntheticConfig(num_train=3, num_validation=1, num_frames=4, short_side=32)
    generate("whole", small, tmp_path / "whole")

    def files(folder: Path) -> dict[str, bytes]:
        return {
            path.relative_to(folder).as_posix(): path.read_bytes()
            for path in folder.rglob("*")
            if path.is_file() and path.name[0] != "." and not path.name.endswith(".run.json")
        }

    for ruined in ("synthetic.json", "train.csv", "train/train_000000.mp4"):
        folder = tmp_path / f"ruin of {Path(ruined).name}"
        shutil.copytree(tmp_path / "whole", folder)
        # The completion marker is written last, but files written before it may still be zeroed.
        (folder / "synthetic.json").write_bytes(bytes(100))
        (folder / ruined).write_bytes(bytes(100))
        generate("again", small, folder)
        assert files(folder) == files(tmp_path / "whole")


@pytest.mark.slow
@QUIETLY
@given(st.data())
def test_the_download_ledger_trusts_only_complete_lines(data: st.DataObject) -> None:
    with tempfile.TemporaryDirectory() as name, loopback_server({}) as server:
        folder = Path(name)
        urls = [f"{server.url}/{id}.tar" for id in IDS]
        (folder / "urls.txt").write_text("\n".join(urls))
        (folder / "videos").mkdir()
        failure = {"status": "failed", "cause": "HTTP 410"}
        lines = [
            f"\n{json.dumps(with_checksum({'key': f'{id}.tar', 'url': url} | failure))}\n"
            for id, url in zip(IDS, urls, strict=True)
        ]
        content = "".join(lines).encode()
        num_safe = data.draw(st.integers(0, len(IDS)), label="lines on the disk")
        ruined = cut(content, len("".join(lines[:num_safe])), data)
        (folder / "videos/.test.outcomes.jsonl").write_bytes(ruined)
        download = Download.model_validate(
            {
                "kind": "archives", "destination": str(folder / "videos"), "urls": str(folder / "urls.txt"),
                "timeout_seconds": 0.1, "retries": 0, "workers": 1, "backoff_seconds": 0.001,
                "min_free_gigabytes": 0.0,
            }
        )  # fmt: skip
        # The server is empty, so any item missing from the ledger is retried and fails with a different reason.
        summary = run_download("test", download, folder / "out/summary.json")
        told = {failure["path"]: failure["cause"] for failure in summary["failures"]}
        assert list(told) == [f"{id}.tar" for id in IDS]
        assert all(told[f"{id}.tar"] == "HTTP 410" for id in IDS[:num_safe])
        assert all(cause in ("HTTP 404", "HTTP 410") for cause in told.values())
