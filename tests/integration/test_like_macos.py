"""Run `fit` and `predict` without Linux-only features: system calls, ``/proc``, fork and Triton."""

import os
import subprocess
import sys
from pathlib import Path

import pandas as pd
import pytest
from small_fit import write_clips


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the features that this test disables")
def test_fit_and_predict(repository: Path, tmp_path: Path) -> None:
    python_path = [repository / "tests/helpers/like_macos", repository]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, python_path))}

    def python(*arguments: str) -> None:
        command = [sys.executable, *arguments]
        result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stdout[-3000:] + result.stderr[-3000:]

    python("-c", "import os; assert not hasattr(os, 'fork')")
    write_clips(tmp_path / "clips", range(6))
    write_clips(tmp_path / "new", range(6, 7))
    python("-m", "flowdistill", "fit", "clips", "-o", "run", "--backbone", "none")
    python("-m", "flowdistill", "predict", "run", "new", "--top", "1", "-o", "predictions.csv")
    predictions = pd.read_csv(tmp_path / "predictions.csv")
    assert list(predictions["label"]) == [Path(video).parent.name for video in predictions["video"]] == ["fall", "rise"]
