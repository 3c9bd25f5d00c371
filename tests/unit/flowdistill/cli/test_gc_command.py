"""Check that ``flowdistill gc`` knows every built-in experiment, although a run loads only the ones it needs."""

from pathlib import Path

from flowdistill.__main__ import main


def test_the_results_of_built_in_experiments_are_kept(repository: Path, tmp_path: Path) -> None:
    kept, unknown = (tmp_path / "experiments" / name / "1-0" for name in ("d3d_k400", "renamed"))
    for folder in (kept, unknown, tmp_path / ".jobs"):
        folder.mkdir(parents=True)
    (tmp_path / "my.yaml").write_text(f"output: {tmp_path}")
    assert main(["gc", "--project", str(repository), "--configfile", str(tmp_path / "my.yaml"), "--yes"]) == 0
    assert kept.is_dir() and not unknown.exists()
