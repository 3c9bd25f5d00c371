from pathlib import Path

import pytest

from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.manifest_summary import ManifestSummary, read_summary
from pipeline_lib.utils.errors import UserError


def test_unknown_keys_in_a_summary_are_ignored(tmp_path: Path) -> None:
    path = tmp_path / "ucf101/summary.json"
    write_checked_json(path, {"digest": "a" * 64, "classes": ["run"], "status": {"accepted": 3}, "num_boxes": 0})
    assert read_summary(path) == ManifestSummary("a" * 64, ["run"], status={"accepted": 3})


@pytest.mark.parametrize("content", [None, "{", "[]", '{"classes": []}'])
def test_a_missing_or_corrupt_summary_is_named_in_the_error(tmp_path: Path, content: str | None) -> None:
    path = tmp_path / "manifests/ucf101/summary.json"
    path.parent.mkdir(parents=True)
    if content is not None:
        path.write_text(content)
    with pytest.raises(UserError, match=r"summary.json is (missing|corrupt)"):
        read_summary(path)
