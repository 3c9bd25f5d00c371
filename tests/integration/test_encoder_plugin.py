"""Use the encoder from docs/plugins.md in `fit`, `predict`, streams, the report and the export."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import numpy as np
import onnxruntime
import pandas as pd
import pytest
from documents import REPOSITORY, blocks
from plugin_state import forget_plugins
from small_fit import flowdistill, square_frames, write_video

from flowdistill import UserError, load_model
from pipeline_lib.config.registry import PLUGINS, SOURCES

pytestmark = pytest.mark.slow

OPTIONS = ("-o", "run", "--backbone", "none", "--plugin", "color.py", "--encoder", "color")


@pytest.fixture(autouse=True)
def plugin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    (code,) = [block.text for block in blocks(REPOSITORY / "docs/plugins.md") if "@register_encoder" in block.text]
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(PLUGINS, "encoder", {})
    (tmp_path / "color.py").write_text(code)
    with patch.dict(SOURCES):
        yield tmp_path / "color.py"
        forget_plugins(tmp_path)


def tinted(label: str, seed: int) -> np.ndarray:
    """Render 12 frames whose tint is the label. Both tints are equally bright, so motion cannot tell them apart."""
    shift = {"red": (40, 0, 0), "green": (0, 20, 0)}[label]
    return square_frames("fall", seed) // 2 + np.array(shift, np.uint8)


def test_the_plugin_works_on_clips(plugin: Path, tmp_path: Path) -> None:
    for seed, label in enumerate(["red", "green"] * 6):
        video = write_video(tmp_path / "clips" / label / f"{seed}x.mp4", tinted(label, seed))
    flowdistill(tmp_path, "fit", "clips", *OPTIONS)
    assert "color of the whole frame" in Path("run/report.html").read_text()

    predictor = load_model("run", plugins=[plugin])
    with patch.object(predictor.model.encoders, "encode_clips", side_effect=AssertionError("encoded again")):
        stored = predictor.predict(video)
    np.testing.assert_allclose(predictor.predict(video.read_bytes()).probabilities, stored.probabilities, atol=1e-4)
    frames = np.concatenate([tinted("red", 20), tinted("green", 21)])
    assert [window.labels[0][0] for window in predictor.stream(iter(frames), every=0.8)] == ["red", "green"]

    predictor.export("export")
    views = predictor.adapter.views(predictor.read(video), 15)
    probabilities, _ = onnxruntime.InferenceSession("export/model.onnx").run(None, views)
    np.testing.assert_allclose(probabilities, stored.probabilities, atol=1e-3)
    traces = {path: path.stat().st_mtime_ns for path in Path("run").rglob("*.onnx")}
    shutil.rmtree("export")
    predictor.export("export")
    assert traces and traces == {path: path.stat().st_mtime_ns for path in Path("run").rglob("*.onnx")}

    plugin.write_text(plugin.read_text().replace("255", "128"))
    with pytest.raises(UserError, match="Restart"):
        load_model("run", plugins=[plugin])
    forget_plugins(tmp_path)
    with pytest.raises(UserError, match="color"):
        load_model("run", plugins=[plugin])


@pytest.mark.events
def test_the_plugin_works_on_recordings(plugin: Path, tmp_path: Path) -> None:
    labels = (["green"] * 5 + ["red"] * 5) * 2 + ["green"] * 3
    for seed in range(3):
        write_video(tmp_path / f"{seed}x.mp4", np.concatenate([tinted(label, seed) for label in labels]))
    rows = [(f"{seed}x.mp4", "red", start, start + 4, seed) for seed in range(2) for start in (4, 12)]
    pd.DataFrame(rows, columns=["path", "label", "start", "end", "group"]).to_csv("events.csv", index=False)
    flowdistill(tmp_path, "fit", "events.csv", *OPTIONS)

    predictor = load_model("run", plugins=[plugin])
    assert "color" in predictor.config.encoders
    for video in ("0x.mp4", "2x.mp4"):
        assert [event.start for event in predictor.timeline(video).events] == pytest.approx([4, 12], abs=1)
    streamed = [window.labels[0][0] for window in predictor.stream("2x.mp4", every=2)]
    assert streamed[1:8:2] == ["background", "red"] * 2
    predictor.export("export")
    assert "color" in [value.name for value in onnxruntime.InferenceSession("export/model.onnx").get_inputs()]
