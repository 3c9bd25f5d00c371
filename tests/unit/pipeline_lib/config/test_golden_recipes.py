"""Pin the resolved experiments of each paper, so that any changed value shows up in a diff.

After an intended change, run ``python tests/unit/pipeline_lib/config/test_golden_recipes.py`` to update the files.
"""

import sys
from pathlib import Path

import pytest

FOLDER = Path(__file__).resolve().parents[3] / "golden"
sys.path.insert(0, str(FOLDER.parent / "helpers"))

from golden_recipes import PAPERS, text  # noqa: E402

from pipeline_lib.orchestration.plan import Plan, load_plan  # noqa: E402


@pytest.fixture(scope="module")
def plan(repository: Path) -> Plan:
    return load_plan(repository)


@pytest.mark.parametrize("paper", PAPERS)
def test_paper_experiments_match_their_golden_files(plan: Plan, paper: str) -> None:
    reviewed = (FOLDER / f"{PAPERS[paper]}.txt").read_text(encoding="utf-8")
    assert text(plan, paper) == reviewed, f"review the diff, then run: python {Path(__file__).name}"


if __name__ == "__main__":
    FOLDER.mkdir(exist_ok=True)
    for paper, name in PAPERS.items():
        (FOLDER / f"{name}.txt").write_text(text(load_plan(FOLDER.parents[1]), paper), encoding="utf-8")
