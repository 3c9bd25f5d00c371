"""Compare bout tables, their exports and their plots with direct counts of seconds and with other programs."""

import codecs
import io
import re
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from documents import REPOSITORY, blocks
from hypothesis import example, given, settings
from hypothesis import strategies as st
from small_study import BOUTS, coded, ethogram, predicted, runs

from flowdistill.study.measures.bouts import measure_bouts
from flowdistill.study.measures.ethogram import Ethogram, Track
from flowdistill.study.measures.export import Selection, csv_text, export
from flowdistill.study.measures.results import StudyResults
from flowdistill.temporal.events import Event, Recording, Span, is_within
from flowdistill.temporal.observation import Observation
from flowdistill.temporal.timeline import Timeline
from pipeline_lib.utils.errors import UserError


@settings(max_examples=20, deadline=None)
@given(st.text("HhAaCcPp?", min_size=1, max_size=25), st.integers(1, 30), st.sampled_from([0, 7.5]))
@example("pp??PP", 30, 0)
def test_measures_equal_a_count_of_seconds(moments: str, bin_seconds: int, start: float) -> None:
    """Each letter is a second that is hand-coded, accepted, checked, predicted or unknown. Capitals mean "present"."""

    def spans(letters: str) -> list[Span]:
        return runs([letter in letters for letter in moments], start)

    sources = {"hand": "Hh", "accepted": "Aa", "checked": "Cc", "predicted": "Pp"}
    known = {source: spans(letters) for source, letters in sources.items()}
    track = Track(coded_bouts=sorted(spans("H") + spans("A") + spans("C")), predicted_bouts=spans("P"), **known)
    trial = replace(ethogram("a", track), span=Span(start, start + len(moments)))
    # Its neighbors in the table must not leak into it.
    table = measure_bouts([coded("before", [Span(59, 60)]), trial, coded("after", [Span(0, 0)])], bin_seconds).loc[[1]]

    for row, first in zip(table.to_dict("records"), range(0, len(moments), bin_seconds), strict=True):
        part = moments[first : first + bin_seconds]
        for source, letters in (sources | {"unknown": "?"}).items():
            assert row[f"{source}_fraction"] == pytest.approx(sum(map(part.count, letters)) / len(part))
        if set(part) == {"?"}:
            assert np.isnan([row["bouts"], row["total_seconds"], row["latency_seconds"]]).all()
            continue

        onsets = [i for i, letter in enumerate(part) if letter.isupper() and not f" {moments}"[first + i].isupper()]
        assert (row["bouts"], row["total_seconds"]) == (len(onsets), sum(map(str.isupper, part)))
        assert row["bouts_per_minute"] == pytest.approx(60 * len(onsets) / len(part.replace("?", "")))
        latency = min([*onsets, f"{part}?".index("?")])
        if part[0] == "?":
            assert np.isnan(row["latency_seconds"])
        else:
            assert (row["latency_seconds"], row["latency_censored"]) == (latency, latency not in onsets)


@pytest.mark.parametrize(("trial_start", "first_frame"), [(0, 0), (0, 0.125), (1.9, 2)])
def test_predictions_and_labels_measure_latency_from_the_same_moment(trial_start: float, first_frame: float) -> None:
    observation = Observation(("a.mp4",), start=trial_start)
    times = np.arange(first_frame, 60, 0.125)
    falls = is_within(BOUTS, times)
    probabilities = np.column_stack([~falls, falls]).astype(np.float32)
    timeline = Timeline(
        "a.mp4", ("background", "fall"), probabilities, times < 0, 8, first_frame, observation=observation
    )
    recording = Recording(observation, "", "", 60, [Event("fall", *bout) for bout in BOUTS], [Span(0, 60)])

    table = measure_bouts([Ethogram.from_timeline(timeline), Ethogram.from_recording(recording, ["fall"])])
    np.testing.assert_allclose(table[["bouts", "mean_seconds", "latency_seconds"]], [[2, 5, 10 - trial_start]] * 2)


def test_a_subject_without_a_bout_stays_in_the_tables_and_the_plot() -> None:
    results = StudyResults(
        [
            coded(1, BOUTS, subject="ann", drug="+/-"),
            coded(2, [Span(20, 21)], subject="ann", drug="=no"),
            predicted(3, [], subject="bob", drug="=no"),
        ]
    )
    pooled = results.table(by_subject=True)[["drug", "bouts", "latency_seconds", "latency_censored"]]
    assert pooled.to_numpy().tolist() == [["+/-|=no", 3, 15, False], ["=no", 0, 60, True]]

    wide = pd.read_csv(io.BytesIO(export(results, "wide", ".csv", Selection("latency_seconds", group_by="drug"))))
    np.testing.assert_array_equal(wide[["+/-", "=no"]], [[10, 20], [np.nan, 60]])
    assert list(wide["=no censored"]) == [False, True]
    assert list(wide["verdict"]) == ["hand-coded", "not validated"]

    [axes] = results.plot("latency_seconds", group_by="drug").axes
    dots = [line for line in axes.lines if line.get_label() == "_subjects"]
    drawn = [(*dot.get_ydata(), dot.get_marker(), dot.get_markerfacecolor() == "white") for dot in dots]
    assert drawn == [(10, "o", False), (20, "o", False), (60, "^", True)]
    assert dots[0].get_color() != dots[1].get_color() == dots[2].get_color()
    assert list(axes.containers[0][0].get_ydata()) == [40]
    with pytest.raises(UserError, match="drug"):
        results.table(group_by="drugs")


def test_a_time_course_is_a_line_and_a_band_per_group_without_partly_observed_bins() -> None:
    ethograms = [coded(name, [Span(0, name), Span(30, 30 + 2 * name)], dose=str(name % 2)) for name in range(1, 7)]
    ethograms.append(ethogram(7, Track(hand=[Span(0, 5)]), dose="1"))
    [axes] = StudyResults(ethograms).plot(group_by="dose", bin_seconds=30).axes

    np.testing.assert_allclose([line.get_xydata() for line in axes.lines], [[[15, 4], [45, 8]], [[15, 3], [45, 6]]])
    band = axes.collections[0].get_paths()[0].vertices
    error = 2 / np.sqrt(3)
    np.testing.assert_allclose(np.unique(band[band[:, 0] == 15, 1]), [4 - error, 4 + error])


@pytest.mark.parametrize(("seconds", "bin_ends"), [(60.04, [30, 60.04]), (59.96, [30, 59.96]), (62, [30, 60, 62])])
def test_a_few_extra_frames_get_no_time_bin_of_their_own(seconds: float, bin_ends: list[float]) -> None:
    table = measure_bouts([coded("a", [Span(50, seconds)], seconds)], 30)
    assert list(table["bin_end"]) == bin_ends
    assert table["total_seconds"].sum() == pytest.approx(seconds - 50)


def read_text(content: bytes) -> pd.DataFrame:
    return pd.read_csv(io.BytesIO(content), dtype=str, keep_default_na=False)


NAMES = st.text(st.sampled_from("+-=@'\",;\t\r\n \\#µ0aN"), min_size=1, max_size=5)


@settings(max_examples=5, deadline=None)
@given(NAMES, NAMES, NAMES, NAMES)
@example("+Dox", "-/-", "@home", "=1+A1")
def test_exports_read_back_unchanged(treatment: str, subject: str, column: str, label: str) -> None:
    trial = coded("a", BOUTS, subject=subject, **{column: treatment})
    results = StudyResults([replace(trial, tracks={label: trial.tracks["fall"]})])
    for part in ("tidy", "events"):
        row = read_text(export(results, part, ".csv", Selection())).loc[0]
        assert (row[column], row["subject"], row["label"]) == (treatment, subject, label)
    row = read_text(export(results, "wide", ".csv", Selection(group_by=column))).loc[0]
    assert (row[treatment], row["subject"], row["label"]) == ("10.0", subject, label)


def test_text_that_a_spreadsheet_would_run_as_a_formula_gets_a_warning() -> None:
    assert not StudyResults([coded("a", BOUTS, drug="+Dox", genotype="-/-")]).warnings()
    [warning] = StudyResults([coded("a", BOUTS, drug='+HYPERLINK("x")')]).warnings()
    assert "HYPERLINK" in warning


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("Rscript"), reason="needs R with the package survival")
def test_r_runs_the_documented_survival_analysis(tmp_path: Path) -> None:
    onsets = {"+Dox": [10, 20, 30, None], "5 µg": [5, 15, None, None], "NA": [5, None]}
    ethograms = []
    for treatment, seconds in onsets.items():
        for onset in seconds:
            bouts = [Span(onset, onset + 1)] if onset else []
            ethograms.append(coded(len(ethograms), bouts, subject=f"00{len(ethograms)}", treatment=treatment))
    (tmp_path / "tidy.csv").write_bytes(export(StudyResults(ethograms), "tidy", ".csv", Selection()))

    [script] = [block.text for block in blocks(REPOSITORY / "docs" / "measures.md") if "survfit" in block.text]
    script += (
        '\ncat("RESULT", names(tidy)[1], tidy$subject[1], unique(tidy$treatment), summary(curves)$surv, sep = "|")'
    )
    (tmp_path / "analysis.R").write_text(script, encoding="utf-8")
    command = ["env", "LC_ALL=C.UTF-8", "Rscript", "analysis.R"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, encoding="utf-8", check=True).stdout
    # These are the Kaplan-Meier estimates after each onset.
    assert re.search(r"RESULT\|(.*)", output)[1] == "observation|000|+Dox|5 µg|NA|0.75|0.5|0.25|0.75|0.5|0.5"


def test_excel_and_pandas_recognize_the_encoding_of_a_table() -> None:
    table = pd.DataFrame({"dose": ["5 µg"]})
    content = csv_text(table).encode()
    assert content.startswith(codecs.BOM_UTF8)
    pd.testing.assert_frame_equal(pd.read_csv(io.BytesIO(content)), table)
