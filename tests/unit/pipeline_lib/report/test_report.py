"""Test that a report built from small real artifacts is self-contained, deterministic and accurate."""

import dataclasses
import json
import os
import re
import shutil
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from report_tree import SPECIFICATION, copy_folder, printed, reported, text_of
from small_tree import CLASSES

from flowdistill.workflow.verify import chain_of
from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import artifact_digest, companion_digests, read_record
from pipeline_lib.artifacts.tables import read_table, write_table
from pipeline_lib.config.job_specs import (
    ReportedExperiment,
    ReportSpec,
)
from pipeline_lib.metrics.intervals import Interval
from pipeline_lib.models.io import load_weights, save_weights
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.report.build import _tiles, page, write_report
from pipeline_lib.report.collect import Report, collect
from pipeline_lib.report.results import EvaluatedReplicate, Result, SplitReplicates
from pipeline_lib.report.results_table import reported_for, result_tables, results_text
from pipeline_lib.report.tasks import classification as classification_report
from pipeline_lib.tasks.classification.metrics import ClassificationMetrics
from pipeline_lib.tasks.classification.scores import ScoreFile, write_scores
from pipeline_lib.tasks.files import manifest_hash
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.suggestions import remember_program, suggest
from pipeline_lib.utils.text import text_table

pytestmark = pytest.mark.slow


class Checker(HTMLParser):
    """Collect the references in a page, and check that its tags are properly nested."""

    VOID = frozenset({"meta", "img", "br", "link", "input", "hr", "path", "use", "rect", "line", "circle", "stop"})

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.targets: list[str] = []
        self.tags: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self.targets += [value or "" for name, value in attrs if name in ("src", "href", "xlink:href", "srcset")]
        if tag not in self.VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.handle_starttag(tag, attrs)
        if tag not in self.VOID:
            self.open.pop()

    def handle_endtag(self, tag: str) -> None:
        if tag not in self.VOID:
            assert self.open.pop() == tag, f"</{tag}> closes another tag"


def test_the_page_is_self_contained_and_well_formed(tree: Layout, tmp_path: Path) -> None:
    write_report(SPECIFICATION, tree.root, tmp_path / "demo.html")
    content = (tmp_path / "demo.html").read_text(encoding="utf-8")
    checker = Checker()
    checker.feed(content)
    assert checker.open == []
    assert all(target.startswith(("#", "data:image/")) for target in checker.targets)
    assert "url(http" not in content
    assert "@import" not in content
    # The only script element holds the provenance record, which browsers do not execute.
    assert checker.tags.count("script") == 1 and content.count('<script type="application/json"') == 1
    assert {"svg", "img", "table", "details"} <= set(checker.tags)
    # Every navigation anchor exists.
    for anchor in set(re.findall(r'<a href="#(\w+)"', content)):
        assert f'id="{anchor}"' in content
    assert "&lt;d3d&gt; &amp; co" in content
    # A leaking split is reported in a tile, and again in the data checks.
    assert content.count("Groups &lt;leak&gt;.") == 2 and content.index("Groups &lt;") < content.index("<table")


def test_the_page_embeds_its_provenance_record(
    tree: Layout, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    # Other tests share the tree, and expect it to have no report.
    tree = Layout(shutil.copytree(tree.root, tmp_path / "output"))
    output = tree.report("demo")
    ending = SPECIFICATION.model_copy(update={"title": "</script><script>alert(1)</script>"})
    write_report(ending, tree.root, output)
    record = read_record(output)
    assert record is not None and record["stage"] == "report"
    assert record["parameters"]["title"] == ending.title
    assert output.read_text(encoding="utf-8").count("<script") == 1
    for path in (
        tree.scores("d3d", "1", "0", "two_clips"), tree.metrics("d3d", "1", "0", "two_clips"),
        tree.weights("d3d", "1", "0"), tree.summary("tiny"), tree.motion("tiny", "small", "tvl1", "000"),
    ):  # fmt: skip
        assert record["inputs"][tree.key(path)] == artifact_digest(path), path
    written = output.stat().st_mtime_ns
    write_report(ending, tree.root, output)
    assert output.stat().st_mtime_ns == written and "is up to date" in capsys.readouterr().err
    write_report(SPECIFICATION, tree.root, output)
    assert output.stat().st_mtime_ns > written
    # The provenance chain can also start from the page.
    link = chain_of(output)
    assert {one.name.partition("/")[0] for one in link.inputs} >= {"evaluations", "experiments", "manifests", "motion"}
    assert "ffmpeg" in "\n".join(link.lines())
    assert link.problems() == []


def test_equal_artifacts_give_equal_bytes(tree: Layout, tmp_path: Path) -> None:
    write_report(SPECIFICATION, tree.root, tmp_path / "one.html")
    # Build it again in another process with a different hash seed.
    command = [
        sys.executable,
        "-m",
        "pipeline_lib",
        "job",
        "report",
        "--spec",
        SPECIFICATION.model_dump_json(),
    ]
    command += ["--root", str(tree.root), "--output", str(tmp_path / "two.html")]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert (tmp_path / "one.html").read_bytes() == (tmp_path / "two.html").read_bytes()
    assert "two.html" in done.stdout
    assert "rgb_flow" in done.stdout


def test_the_page_matches_the_score_files(tree: Layout) -> None:
    report = collect(SPECIFICATION, tree.root)
    text = text_of(page(report))
    scores = ScoreFile(tree.scores("d3d", "1", "0", "two_clips"))
    value = 100 * ClassificationMetrics(scores).summary()["video_top1"]
    assert f"{value:.1f}" in text
    assert f"{value - 75.9:+.1f}".replace("-", "−") in text
    baseline = ScoreFile(tree.scores("baseline", "1", "0", "two_clips"))
    difference = classification_report.PRESENTATION.difference(SplitReplicates([scores.path], [baseline.path]), {})
    assert "d3d baseline two_clips " + f"{100 * difference.mean:+.1f}".replace("-", "−") in text
    # The page lists the rejected videos and the reasons.
    assert "gone" in text
    assert "absent" in text
    assert "1 frame" in text
    assert manifest_hash(baseline.record)[:12] in text
    assert "A tiny run." in text
    for name in CLASSES:
        assert name in text


def test_published_results_are_annotated_with_the_differences_in_setup(tree: Layout) -> None:
    (table,) = result_tables(collect(SPECIFICATION, tree.root))
    rows = {row.result.name: row for row in table.rows}
    assert rows["d3d"].reported == "75.9"
    (note,) = [note for note in table.footnotes if "random first weights" in note]
    assert re.search(r"\b2 of 10\b", note)
    assert rows["d3d"].paper_marks == [table.footnotes[note]]
    # These tiny models are at chance, which is the first footnote of every table here.
    assert rows["d3d"].caveat_marks == [1]
    assert len(rows["baseline"].result.replicates) == 2
    assert rows["baseline"].spread(table.columns[0]).startswith("± ")
    assert rows["teacher"].paper_marks == []
    assert rows["rgb_flow"].modality == "RGB + Flow"
    shortened = of_one("distill", [printed("D3D, Table 2", differs="synthetic videos", video_top1=75.9)])
    assert result_tables(collect(shortened, tree.root))[0].rows[0].reported == "75.9"
    _, note = result_tables(collect(shortened, tree.root))[0].footnotes
    assert "synthetic videos" in note


def of_one(stage: str, numbers: list[dict[str, object]], **more: object) -> ReportSpec:
    """Build a report for this stage's experiment only, with the given published results."""
    (original,) = (one for one in SPECIFICATION.experiments if one.stage == stage)
    experiment = ReportedExperiment.model_validate(original.model_dump() | {"reported": numbers} | more)
    return SPECIFICATION.model_copy(update={"experiments": [experiment]})


def test_a_published_result_is_shown_only_for_its_own_protocol() -> None:
    numbers = [printed("A", "all_frames", video_top1=71.1), printed("B", "reversed", video_top1=15.2)]
    (experiment,) = of_one("train_baseline", numbers).experiments
    assert [(one.source, one.figures) for one in reported_for(experiment, "all_frames")] == [
        ("A", {"video_top1": 71.1})
    ]
    assert [(one.source, one.figures) for one in reported_for(experiment, "reversed")] == [("B", {"video_top1": 15.2})]
    assert reported_for(experiment, "ten_clips") == []


def test_an_experiment_in_several_tables_shows_each_published_result(tree: Layout) -> None:
    numbers = [printed("S3D-G, Table 2", video_top1=71.1), printed("D3D, Table 2", video_top1=70.6)]
    report = collect(of_one("distill", numbers), tree.root)
    (row,) = result_tables(report)[0].rows
    assert (row.papers[0].source, row.reported, row.also_reported) == (
        "S3D-G, Table 2",
        "71.1",
        ["D3D, Table 2: Video@1 70.6"],
    )
    # The result is followed by its own table, and then by the other table's result.
    assert re.search(r"71\.1 2 S3D-G, Table 2 D3D, Table 2: Video@1 70\.6", text_of(page(report)))


@pytest.mark.parametrize(("end", "offset", "verdict"), [(0, -0.1, "outside"), (0, 0.1, "inside"), (1, 0.1, "outside")])
def test_the_report_says_whether_a_published_result_lies_in_our_interval(
    tree: Layout, end: int, offset: float, verdict: str
) -> None:
    (result,) = collect(of_one("distill", []), tree.root).results
    published = 100 * result.interval("video_top1")[end] + offset
    report = collect(of_one("distill", [printed("D3D, Table 2", video_top1=published)]), tree.root)
    assert re.findall(r"(\w+side) our 95% CI", results_text(report)) == [verdict]


def test_every_published_metric_is_shown(tree: Layout) -> None:
    numbers = [printed("R(2+1)D, Table 2", clip_top1=52.8, video_top5=99.1)]
    report = collect(of_one("train_baseline", numbers), tree.root)
    (row,) = result_tables(report)[0].rows
    text = text_of(page(report))
    assert row.reported == "Video@5 99.1"
    assert "Video@5 99.1" in text
    assert "Clip@1 52.8" in text
    assert f"{100 * row.result.mean('video_top5') - 99.1:+.1f}".replace("-", "−") in text
    assert "Video@5 99.1 [2]" in results_text(report)


def test_endpoint_error_is_compared_at_the_papers_precision() -> None:
    probe = load_plan(Path()).reported("baseline_flow_probe_pwc_k400")
    metrics = {"end_point_error": 2.413, "end_point_error_zeros": 2.6}
    replicate = EvaluatedReplicate(1, 0, {"task": "flow", "manifest": "m", "num_videos": 9, "metrics": metrics}, Path())
    spec = ReportSpec(name="x", title="x", experiments=[probe])
    report = Report(spec, Layout(Path()), [Result(probe, "one_clip", [replicate])])
    ((row,),) = (table.rows for table in result_tables(report))
    # Table 1 starts with the zero-flow baseline, which is not the probe's main metric.
    assert (row.reported, row.difference) == ("2.08", "+0.33")
    assert row.also_reported[0] == "D3D, Table 1: No motion 2.92"
    assert results_text(report).endswith(" 2.08")


def test_rows_from_a_different_manifest_are_marked_and_not_compared(tree: Layout, tmp_path: Path) -> None:
    layout = Layout(tmp_path / "copy")
    for folder in ("manifests", "evaluations", "experiments"):
        copy_folder(tree, layout, folder)
    path = layout.scores("d3d", "1", "0", "two_clips")
    old = ScoreFile(path)
    record = json.loads(json.dumps(old.record))
    record["inputs"]["manifests/tiny/summary.json"] = "f" * 64
    clips = list(old.blocks())
    write_scores(path, old.videos, old.classes, old.counts, clips, record)
    metrics = layout.metrics("d3d", "1", "0", "two_clips")
    write_checked_json(metrics, json.loads(metrics.read_text()) | {"manifest": "f" * 64})
    report = collect(SPECIFICATION, layout.root)
    (table,) = result_tables(report)
    rows = {row.result.name: row for row in table.rows}
    assert {name: row.marks for name, row in rows.items() if row.marks} == {"d3d": [2]}
    # The mark follows the name in the terminal and on the page, even in rows without a published result.
    for shown in (results_text(report), text_of(page(report))):
        assert re.search(r"d3d ?\[?2\b", shown), shown[:2000]
    without = SPECIFICATION.model_copy(
        update={"experiments": [e.model_copy(update={"reported": []}) for e in SPECIFICATION.experiments]}
    )
    assert "d3d [2]" in results_text(collect(without, layout.root))
    assert not rows["d3d"].best and f"manifest {table.manifests[0][:12]}, manifest ffffffffffff" in results_text(report)
    assert any("another manifest (ffffffffffff)" in text for text in table.footnotes)
    entry = next(entry for entry in report.comparisons if entry.first.name == "d3d")
    assert entry.difference is None
    assert "different manifests" in entry.problem
    assert "different manifests" in text_of(page(report))


def test_differences_use_the_groups_of_the_manifest(tree: Layout, tmp_path: Path) -> None:
    layout = Layout(tmp_path / "output")
    shutil.copytree(tree.root, layout.root)
    path = layout.manifest(SPECIFICATION.experiments[0].dataset)
    table = read_table(path)
    groups = {id: f"video{index // 2}" for index, id in enumerate(table["id"].to_pylist())}
    write_table(path, table.set_column(table.column_names.index("group"), "group", [list(groups.values())]))
    report = collect(SPECIFICATION, layout.root)
    assert "groups of videos" in text_of(page(report))
    assert "groups of videos" not in text_of(page(collect(SPECIFICATION, tree.root)))


def test_rows_from_different_splits_are_marked_and_not_ranked(tree: Layout) -> None:
    report = collect(SPECIFICATION, tree.root)
    student = report.results[2]
    student.replicates[0].metrics["metrics"]["video_top1"] = 1.0
    assert result_tables(report)[0].rows[2].best
    student.replicates = [dataclasses.replace(replicate, split=2) for replicate in student.replicates]
    (table,) = result_tables(report)
    assert [row.result.name for row in table.rows if row.marks] == ["d3d"] and not table.rows[2].best
    assert "d3d [2]" in results_text(report) and re.search(r"splits \(2\).*\(1\)", results_text(report))


def test_results_with_two_protocols_always_name_their_protocol(tree: Layout, tmp_path: Path) -> None:
    layout = Layout(tmp_path / "copy")
    for folder in ("manifests", "evaluations", "experiments"):
        copy_folder(tree, layout, folder)
    for folder in (layout.root / "evaluations").glob("*/*/two_clips"):
        shutil.copytree(folder, folder.with_name("reversed"))
    experiments = [one.model_copy(update={"protocols": ["two_clips", "reversed"]}) for one in SPECIFICATION.experiments]
    report = collect(SPECIFICATION.model_copy(update={"experiments": experiments}), layout.root)
    content = page(report)
    tiles = re.findall(r'<div class="tile">.*?</div>', content, re.DOTALL)
    assert "two_clips" in tiles[0] and "two_clips" in tiles[1] and "videos only" in tiles[1]
    matrices = re.findall(r"<h3>.*?</h3>", content.partition('id="confusion"')[2].partition("</details")[0], re.DOTALL)
    assert len(matrices) == len(set(matrices)) == 8
    text = text_of(content)
    assert "d3d baseline two_clips" in text and "d3d baseline reversed" in text


def test_the_commands_of_a_report_do_not_name_the_installation(tree: Layout, tmp_path: Path) -> None:
    script = tmp_path / "installation/flowdistill"
    script.parent.mkdir()
    script.touch()
    with mock.patch.dict(os.environ):
        remember_program(script)
        content = page(collect(SPECIFICATION, tree.root))
        assert str(script) in suggest("status")
    assert "flowdistill results" in content and str(script) not in content


def test_tiles_do_not_rank_across_datasets(tree: Layout) -> None:
    report = collect(SPECIFICATION, tree.root)
    report.comparisons = []
    names = [result.name for result in report.results]
    for result in report.results[1:]:
        result.experiment = result.experiment.model_copy(update={"dataset": "easier"})
        result.replicates[0].metrics["metrics"]["video_top1"] = 1.0
        result.replicates = result.replicates[:1] * 2
    report.results[0].replicates = report.results[0].replicates[:1]
    detail = _tiles(report, {})[0].detail
    assert detail.startswith(f"{names[0]} ") and "easier" not in detail


@pytest.mark.parametrize(("lower_ends", "is_flagged"), [((0.0, 0.0), True), ((0.0, 0.99), False)])
def test_the_headline_says_if_all_runs_are_at_chance(
    tree: Layout, lower_ends: tuple[float, float], is_flagged: bool
) -> None:
    report = collect(SPECIFICATION, tree.root)
    for result in report.results:
        result._seed_intervals = [Interval(0.99, lower_end, 1.0) for lower_end in lower_ends]
    assert ("chance" in _tiles(report, {})[0].detail) == is_flagged


def test_the_confusion_matrix_is_captioned(tree: Layout, monkeypatch: pytest.MonkeyPatch) -> None:
    report = collect(SPECIFICATION, tree.root)
    matrix, pairs = "columns", "pairs"
    text = text_of(page(report))
    assert matrix in text and pairs not in text
    monkeypatch.setattr(classification_report, "MAX_CONFUSION_CLASSES", 2)
    text = text_of(page(report))
    assert pairs in text and matrix not in text


def test_tables_are_not_clipped_in_print() -> None:
    # Content that scrolls on screen would be cut off in print.
    on_paper = Path("pipeline_lib/report/page.css").read_text(encoding="utf-8").partition("@media print")[2]
    assert ".scroll { overflow: visible; }" in on_paper
    assert "h2, h3 { break-after: avoid; }" in on_paper


def test_grids_are_no_wider_than_a_phone() -> None:
    widths = re.findall(r"minmax\((.*?), 1fr\)", Path("pipeline_lib/report/page.css").read_text(encoding="utf-8"))
    assert [width for width in widths if "100%" not in width and int(width.removesuffix("px")) > 300] == []


def test_numbers_on_colored_cells_are_readable_in_both_themes() -> None:
    style = Path("pipeline_lib/report/page.css").read_text(encoding="utf-8")
    themes = [dict(re.findall(r"--(\w+): (#\w{6})", part)) for part in style.split("@media (prefers-color")[:2]]
    written = re.search(r"\.heat td\.strong { color: ([^;]*); }", style)
    assert written is not None

    def color(text: str) -> np.ndarray:
        return np.array([int(text[index : index + 2], 16) for index in (1, 3, 5)]) / 255

    def luminance(rgb: np.ndarray) -> float:
        """Return the WCAG relative luminance."""
        return float(np.where(rgb <= 0.04045, rgb / 12.92, ((rgb + 0.055) / 1.055) ** 2.4) @ [0.2126, 0.7152, 0.0722])

    for theme in themes:
        text = luminance(color(theme.get(written[1].removeprefix("var(--").removesuffix(")"), written[1])))
        for fraction in (0.8, 1.0):
            mixed = 0.78 * fraction * color(theme["accent"]) + (1 - 0.78 * fraction) * color(theme["panel"])
            low, high = sorted((text, luminance(mixed)))
            assert (high + 0.05) / (low + 0.05) > 3.5


def test_default_comparisons(tree: Layout) -> None:
    report = collect(SPECIFICATION, tree.root)
    assert [entry.label for entry in report.comparisons] == ["d3d − baseline", "rgb_flow − baseline"]


def test_a_trivially_perfect_metric_is_hidden(tree: Layout) -> None:
    unprinted = SPECIFICATION.model_copy(update={"experiments": [reported("d3d", "distill", init_from="random")]})
    report = collect(unprinted, tree.root)
    (table,) = result_tables(report)
    # With three classes, top-5 accuracy is always 100%.
    assert "video_top5" not in [column.name for column in table.columns]
    assert "Video@5" not in results_text(report) + text_of(page(report))
    (replicate,) = report.results[0].replicates
    report.results[0].replicates = [dataclasses.replace(replicate, metrics={**replicate.metrics, "num_classes": 6})]
    assert "video_top5" in [column.name for column in result_tables(report)[0].columns]


def test_a_missing_metric_is_shown_as_a_dash(tree: Layout) -> None:
    report = collect(SPECIFICATION, tree.root)
    result = next(one for one in report.results if one.name == "baseline")
    for index, replicate in enumerate(result.replicates):
        metrics = {name: value for name, value in replicate.metrics["metrics"].items() if name != "clip_top1"}
        result.replicates[index] = dataclasses.replace(replicate, metrics={**replicate.metrics, "metrics": metrics})
    assert re.search(r"^baseline .* –( |$)", results_text(report), re.MULTILINE)
    # There is no ground truth, as in a dataset without annotated people.
    result.replicates = [
        dataclasses.replace(replicate, metrics={**replicate.metrics, "metrics": {}}) for replicate in result.replicates
    ]
    assert any(row.best for row in result_tables(report)[0].rows)
    assert not re.search(r"\bnan\b", text_of(page(report)))


def test_each_row_shows_its_initial_weights(tree: Layout) -> None:
    starting = [
        reported("d3d", "distill", init_from="imagenet (torchvision/r3d_18)"),
        reported("baseline", "train_baseline", init_from="random"),
    ]
    report = collect(SPECIFICATION.model_copy(update={"experiments": starting}), tree.root)
    # Both models were trained from random weights, whatever the configuration says now.
    assert text_of(page(report)).count("s3dg_slim from random weights") == 2
    assert re.search(r"baseline \[1\] +RGB +random", results_text(report))

    report.results[0] = dataclasses.replace(report.results[0], experiment=starting[0])
    assert "s3dg_slim from imagenet (torchvision/r3d_18)" in text_of(page(report))

    plan = load_plan(Path())
    names = ("baseline_k400", "flow_predictor_k400", "d3d_demo")
    assert [plan.reported(name).init_from for name in names] == [
        "imagenet (torchvision/googlenet)", "teacher_k400", "random",
    ]  # fmt: skip
    assert load_plan(Path(), (), {"init_from": "random"}).reported("baseline_k400").init_from == "random"


def test_a_missing_evaluation_is_named(tree: Layout) -> None:
    missing = SPECIFICATION.model_copy(update={"experiments": [reported("absent", "train_baseline")]})
    with pytest.raises(UserError, match="absent"):
        collect(missing, tree.root)


def test_terminal_tables_are_aligned(tree: Layout) -> None:
    text = text_table(["name", "value"], [["a", "1.0"], ["longer", "10.0"]])
    assert text.splitlines() == ["name      value", "------  -------", "a           1.0", "longer     10.0"]
    shown = results_text(collect(SPECIFICATION, tree.root))
    assert "75.9 [2]" in shown
    assert len({len(line.split("  ")[0]) for line in shown.splitlines()[2:3]}) == 1


def test_pretraining_shows_its_retrieval_results_and_knn_monitor(tree: Layout, tmp_path: Path) -> None:
    layout = Layout(shutil.copytree(tree.root, tmp_path / "output"))
    log = layout.experiment("baseline", "1", "0") / "metrics.jsonl"
    log.write_text("".join(json.dumps({"step": n, "total": 1.0 / n, "knn_top1": 0.01 * n}) + "\n" for n in range(1, 9)))
    weights = layout.weights("baseline", "1", "0")
    tensors, metadata = load_weights(weights)
    save_weights(weights, tensors, metadata | {"provenance": metadata["provenance"] | companion_digests([log])})
    metrics = {"recall_at_1": 0.5, "recall_at_5": 0.75, "recall_at_10": 1.0, "knn_top1": 0.625}
    record = {
        "experiment": "baseline", "split": 1, "seed": 0, "protocol": "two_clips", "num_queries": 8, "num_gallery": 9,
        "metrics": metrics, "provenance": {"stage": "retrieve", "digest": "r" * 64, "versions": {"torch": "7.7.7"}},
    }  # fmt: skip
    write_checked_json(layout.retrieval("baseline", "1", "0", "two_clips"), record)
    alone = SPECIFICATION.model_copy(
        update={"experiments": [reported("baseline", "pretrain", protocols=[], retrieval="two_clips")]}
    )
    content = page(collect(alone, layout.root))
    checker = Checker()
    checker.feed(content)
    assert checker.open == []
    assert "50.0 75.0 100.0 62.5 8 9" in text_of(content)
    assert "training clips, k-NN" in content
    assert layout.retrieval("baseline", "1", "0", "two_clips") in collect(alone, layout.root).inputs
    layout.retrieval("baseline", "1", "0", "two_clips").unlink()
    with pytest.raises(UserError, match=r"retrieval\.json"):
        collect(alone, layout.root)
