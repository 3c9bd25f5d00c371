"""Test which results a code edit puts at stake, and what the user's choice does to them.

The jobs are real and run in this process. An edit is simulated by changing the hash of a source file.
"""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from flowdistill.__main__ import main
from flowdistill.workflow.verify import chain_of
from pipeline_lib.artifacts import fingerprint
from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.ledger import sidecar_path
from pipeline_lib.artifacts.provenance import read_record
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.orchestration.code_edits import CodeEdits, find_code_edits
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.runtime.flags import Flags
from pipeline_lib.orchestration.runtime.result_options import (
    changed_results,
    delete_results,
    dry_run_table,
    other_files,
    summary_rows,
)

FRAMES = "frames/tiny/small/000.h5"
FLOW = "motion/tiny/small/change/000.h5"
FRAMES_CODE = "pipeline_lib.video.extract_frames"
FLOW_CODE = "pipeline_lib.motion.extract"


class Workspace:
    """An output folder with two videos, together with the current settings and edits."""

    def __init__(self, repository: Path, root: Path) -> None:
        self.repository = repository
        self.root = root
        self.edits: dict[str, str] = {}
        self.jpeg_quality = 90

    def reruns(self, **flags: object) -> Reruns:
        synthetic = {"family": "motions", "num_train": 1, "num_validation": 1, "num_frames": 8, "short_side": 32}
        changes = {
            "output": str(self.root),
            "datasets": {"tiny": {"format": "synthetic", "synthetic": synthetic, "num_shards": 1}},
            "frame_formats": {"small": {"short_side": 32, "jpeg_quality": self.jpeg_quality}},
            "motions": {"change": {"method": "frame_difference"}},
        }
        reruns = Reruns(load_plan(self.repository, changes=changes, requested=[]), Flags(**flags))
        reruns.request([self.root / FLOW])
        return reruns

    def run(self) -> list[str]:
        """Run the planned jobs as Snakemake would, and return the results that were really computed."""
        reruns = self.reruns()
        computed = []
        for name in reruns.in_order(reruns.planned_jobs()):
            before = read_sidecar(self.root / name)
            token = Path(reruns.token(name)).name
            assert main(reruns.arguments(name, token, 1)) == 0
            if read_sidecar(self.root / name).get("started", "") > before.get("started", "") and "run-" in token:
                computed.append(name)
        return computed

    def choose(self, action: str) -> CodeEdits:
        reruns = self.reruns()
        edits = find_code_edits(reruns, include_confirmed=True)
        edits.record(reruns, action)
        return edits

    def pretend_hours(self, name: str, hours: float) -> None:
        write_checked_json(sidecar_path(self.root / name), read_sidecar(self.root / name) | {"seconds": 3600 * hours})


@pytest.fixture(scope="module")
def finished(repository: Path, tmp_path_factory: pytest.TempPathFactory) -> Workspace:
    workspace = Workspace(repository, tmp_path_factory.mktemp("edits") / "output")
    workspace.run()
    shutil.copytree(workspace.root, workspace.root.with_name("backup"))
    return workspace


@pytest.fixture
def reset(finished: Workspace, monkeypatch: pytest.MonkeyPatch) -> Callable[[], Workspace]:
    """Return a function that returns the workspace to its finished, unedited state."""
    source_hashes = fingerprint.source_hashes

    def edited_hashes(modules):
        return {name: finished.edits.get(name, value) for name, value in source_hashes(modules).items()}

    def restore() -> Workspace:
        shutil.rmtree(finished.root)
        shutil.copytree(finished.root.with_name("backup"), finished.root)
        finished.edits = {}
        finished.jpeg_quality = 90
        return finished

    monkeypatch.setattr(fingerprint, "source_hashes", edited_hashes)
    return restore


def test_only_an_expensive_edit_needs_a_choice_and_only_once(reset: Callable[[], Workspace]) -> None:
    workspace = reset()
    workspace.edits[FRAMES_CODE] = "edited"
    assert not find_code_edits(workspace.reruns()).is_expensive

    # The frames are cheap, but the flow is repeated if they change.
    workspace.pretend_hours(FLOW, 1.5)
    edits = find_code_edits(workspace.reruns())
    assert edits.is_expensive and FRAMES_CODE in edits.describe() and "1.5 hours" in edits.describe()
    assert not find_code_edits(workspace.reruns(force_all=True)).is_expensive

    workspace.choose("recompute")
    assert not find_code_edits(workspace.reruns()).is_expensive and FRAMES in workspace.reruns().planned_jobs()
    workspace.edits[FRAMES_CODE] = "edited again"
    assert find_code_edits(workspace.reruns()).is_expensive

    # A change to the configuration makes these results obsolete anyway.
    workspace.jpeg_quality = 80
    workspace.edits[FLOW_CODE] = "edited"
    assert workspace.choose("keep") == CodeEdits()


def test_kept_results_are_up_to_date_and_their_provenance_says_why(reset: Callable[[], Workspace]) -> None:
    workspace = reset()
    workspace.edits[FRAMES_CODE] = "edited"
    workspace.choose("keep")
    assert not workspace.reruns().planned_jobs()
    assert any("keep" in line and FRAMES_CODE in line for line in chain_of(workspace.root / FLOW).lines())

    # A deleted result is computed by the edited code, and says so.
    (workspace.root / FRAMES).unlink()
    (workspace.root / FLOW).unlink()
    assert workspace.run() == [FRAMES, FLOW] and not workspace.reruns().planned_jobs()
    assert read_record(workspace.root / FRAMES)["code"]["edits"][FRAMES_CODE] == "edited"


def test_the_options_that_list_and_delete_files_see_the_real_results(reset: Callable[[], Workspace]) -> None:
    workspace = reset()

    def changed(part: str) -> list[str]:
        return list(map(str, changed_results(workspace.reruns(listed_changes=part))))

    def summary() -> dict[str, list[str]]:
        rows = summary_rows(workspace.reruns(action="summary"))
        return {str(Path(row[0]).relative_to(workspace.root)): [row[4].partition(":")[0], row[5]] for row in rows}

    assert list(summary().values()) == [["ok", "no update"]] * 4 and not dry_run_table(workspace.reruns())
    workspace.jpeg_quality = 80
    workspace.edits[FLOW_CODE] = "edited"
    assert changed("params") == [str(workspace.root / FRAMES)] and changed("code") == [str(workspace.root / FLOW)]
    assert changed("input") == [] and summary()[FLOW] == ["stale", "update pending"]
    frames_row, flow_row = dry_run_table(workspace.reruns()).splitlines()[2:]
    assert "90 → 80" in frames_row and FLOW_CODE in flow_row

    delete_results(workspace.reruns(action="delete-temp", is_dry_run=True), print)
    assert (workspace.root / FLOW).exists()
    delete_results(workspace.reruns(action="delete-temp"), print)
    assert [status for status, _ in summary().values()] == ["ok", "ok", "missing", "missing"]
    delete_results(workspace.reruns(action="delete-all"), print)
    assert list(summary().values()) == [["missing", "update pending"]] * 4


def test_omitted_results_are_neither_kept_nor_listed_nor_deleted(reset: Callable[[], Workspace]) -> None:
    workspace = reset()
    workspace.edits = {FRAMES_CODE: "edited", FLOW_CODE: "edited"}
    omitted = frozenset({"extract_motion_on_cpu"})
    assert list(find_code_edits(workspace.reruns(omitted=omitted)).earlier_code) == [FRAMES]
    changed = changed_results(workspace.reruns(omitted=omitted, listed_changes="code"))
    assert workspace.root / FLOW not in list(changed)
    assert str(workspace.root / FLOW) not in [row[0] for row in summary_rows(workspace.reruns(omitted=omitted))]

    delete_results(workspace.reruns(omitted=omitted, action="delete-all"), print)
    assert (workspace.root / FLOW).exists() and not (workspace.root / FRAMES).exists()


def test_only_the_rows_of_other_rules_are_taken_from_snakemake() -> None:
    kept = ["output_file\tdate", "mine.csv\t-", "out/analysis/mine.csv\t-"]
    dropped = [f"out/{FLOW}\t-", f"out/.jobs/{FLOW}/run-1\t-", f"scratch/{FLOW}\t-"]
    assert other_files(Layout(Path("out")), "\n".join(kept + dropped), Path("scratch")) == kept


def test_a_dry_run_lists_the_import_of_pretrained_weights(repository: Path, tmp_path: Path) -> None:
    settings = ["experiments.baseline_demo.init_from=imported/mine"]
    plan = load_plan(repository, [], {"output": str(tmp_path)}, settings, ["baseline_demo"])
    reruns = Reruns(plan)
    reruns.request([plan.replicate("baseline_demo").weights])
    rules = [row.split()[0] for row in dry_run_table(reruns).splitlines()[2:]]
    assert rules == ["import_weights", "generate_videos", "manifest", "extract_frames", "train_baseline"]


STEPS = st.sampled_from(["keep", "run", "reconfigure", "edit 0", "edit 1", "edit 2"])


@pytest.mark.slow
@settings(max_examples=15, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(STEPS, min_size=3, max_size=8))
@example(["edit 1", "keep", "edit 2", "keep", "edit 0", "run", "edit 1", "run"])
@example(["edit 1", "keep", "reconfigure", "run", "reconfigure", "run"])
@example(["reconfigure", "run", "reconfigure", "edit 1", "keep", "run"])
def test_work_is_repeated_exactly_if_no_equivalent_code_has_done_it(
    reset: Callable[[], Workspace], steps: list[str]
) -> None:
    """Compare any sequence of edits, reverts and choices with a model of what the user has declared."""
    workspace = reset()
    code = latest_code = "edit 0"
    equivalents: dict[str, str] = {}
    finished = {(90, code)}

    for step in [*steps, "run"]:
        key = (workspace.jpeg_quality, equivalents.get(code, code))
        if step == "reconfigure":
            workspace.jpeg_quality = {90: 80, 80: 90}[workspace.jpeg_quality]
        elif step == "keep":
            workspace.choose("keep")
            if key not in finished and (workspace.jpeg_quality, latest_code) in finished:
                equivalents[code] = latest_code
        elif step == "run":
            assert (workspace.reruns().decide(FRAMES).action == "run") == (key not in finished)
            workspace.run()
            assert not workspace.reruns().planned_jobs()
            finished.add(key)
            latest_code = key[1]
        else:
            code = step
            workspace.edits = {} if step == "edit 0" else {FRAMES_CODE: step}
