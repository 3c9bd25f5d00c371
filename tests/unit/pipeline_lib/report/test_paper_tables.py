"""Test the report's copies of the papers' tables, which show our results next to the published ones."""

from pathlib import Path

import pytest
from small_tree import make_run, make_tree, training_spec

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import EvaluationSpec, ReportedExperiment, ReportSpec
from pipeline_lib.config.paper_tables import PaperTable
from pipeline_lib.evaluation.evaluate import evaluate
from pipeline_lib.report.build import page
from pipeline_lib.report.collect import Report, collect
from pipeline_lib.report.paper_tables.build import paper_text, paper_views
from pipeline_lib.report.paper_tables.complexity import count

pytestmark = pytest.mark.slow

TABLE = PaperTable.model_validate(
    {
        "paper": "D3D",
        "number": "Table 2",
        "description": "Kinetics-400",
        "columns": {
            "top1": {"label": "Top-1"},
            "parameters": {"label": "Params", "metric": "parameters_m"},
            "hours": {"label": "Training", "metric": "training_hours"},
        },
        "rows": [
            {"label": "TSN", "reported": {"top1": 73.9}, "quoted": "Wang et al. 2016"},
            {
                "label": "S3D-G <RGB>",
                "reported": {"top1": 74.0, "parameters": 11.56, "hours": 3},
                "experiment": "baseline",
                "differs": "another head",
            },
            {"label": "Detector", "reported": {"top1": 15.2}, "not_yet": "needs action detection"},
        ],
    }
)


@pytest.fixture(scope="module")
def report(tmp_path_factory: pytest.TempPathFactory) -> Report:
    layout: Layout = make_tree(tmp_path_factory.mktemp("report") / "output", num_videos=8)
    for seed in (0, 1):
        training = training_spec("baseline", seed=seed)
        make_run(layout, training)
        spec = EvaluationSpec(training=training, protocol_name="two_clips", protocol=EvalConfig(num_clips=2))
        evaluate(spec, layout.root, layout.evaluation("baseline", "1", str(seed), "two_clips"), 1)
    model = training_spec("baseline").model
    experiment = ReportedExperiment.model_validate(
        {
            "name": "baseline", "description": "Baseline", "stage": "train_baseline", "dataset": "tiny",
            "modality": "rgb", "splits": [1], "seeds": [0, 1], "protocols": ["two_clips"], "frame_format": "small",
            "model": model.name, "network": model.model_dump(), "clip": (8, 32),
            "differs": ["a trial of 0.1 of the steps"],
        }
    )  # fmt: skip
    spec = ReportSpec(name="t", title="T", experiments=[experiment], tables={"d3d_table2": TABLE})
    return collect(spec, layout.root)


def test_published_rows_are_shown_next_to_our_results(report: Report) -> None:
    (view,) = paper_views(report)
    (quoted, quoted_cells), (_, cells), (missing, _) = view.rows
    assert (quoted.standing(), quoted_cells[0].reported, quoted_cells[0].ours) == (
        "quoted: Wang et al. 2016",
        "73.9",
        "",
    )
    result = report.result("baseline")
    assert result is not None
    mean, spread = 100 * result.mean("video_top1"), 100 * (result.spread("video_top1") or 0.0)
    assert cells[0].ours == f"{mean:.1f} ± {spread:.1f}"
    assert cells[0].difference == f"{mean - 74.0:+.1f}".replace("-", "−")
    assert "action detection" in missing.standing()


def test_parameters_are_counted_from_the_experiments_own_network(report: Report) -> None:
    model = training_spec("baseline").model
    num_classes = len(report.datasets["tiny"].classes)
    expected = count(model.name, 8, 32, num_classes=num_classes, counting="weights", options=model.options)
    (view,) = paper_views(report)
    assert view.rows[1][1][1].reported == "11.56"
    assert view.rows[1][1][1].ours == f"{expected.parameters / 1e6:.2f}"
    assert view.headers == ["Top-1", "Params (M)", "Training (h)"]
    # Artifacts do not store timings, so our value is blank.
    assert (view.rows[1][1][2].reported, view.rows[1][1][2].ours) == ("3.0", "")


def test_differences_from_the_paper_are_marked_and_explained(report: Report) -> None:
    (view,) = paper_views(report)
    assert view.rows[1][1][0].marks == (1,)
    ((note, mark),) = view.footnotes.items()
    assert mark == 1
    assert "another head" in note and "a trial of 0.1 of the steps" in note
    assert view.rows[0][1][0].marks == ()


def test_the_table_is_on_the_page_and_in_the_terminal(report: Report, tmp_path: Path) -> None:
    html = page(report)
    assert "D3D, Table 2" in html
    assert "S3D-G &lt;RGB&gt;" in html
    assert "action detection" in html
    text = paper_text(paper_views(report)[0])
    assert "D3D, Table 2: Kinetics-400" in text.splitlines()[0]
    assert "quoted: Wang et al. 2016" in text


def test_a_published_result_without_a_run_cannot_be_taken_for_ours(report: Report) -> None:
    row = TABLE.rows[1].model_copy(update={"experiment": "not_in_the_target"})
    spec = report.spec.model_copy(update={"tables": {"table": TABLE.model_copy(update={"rows": [row]})}})
    (view,) = paper_views(collect(spec, report.layout.root))
    assert "74.0 / left out" in paper_text(view)
