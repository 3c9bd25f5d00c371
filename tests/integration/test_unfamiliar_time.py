"""Disturb rendered trials of an object exploration task. Every result must then be either right or flagged."""

import cmath
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd
import pytest
from arena import NOSE_LENGTH, OBJECT_RADIUS, OBJECTS, draw
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st
from playwright.sync_api import Browser
from review_page import open_page, press, served
from small_fit import write_video

import flowdistill

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    pytest.mark.filterwarnings("ignore::flowdistill.DataWarning"),
]

FPS = 15
LABELS = ("left", "right")
MARGIN_SECONDS = 1.0
"""An interval covers only 90% of the results, so a correct model may miss it narrowly."""


class Trial(NamedTuple):
    """The recipe of a trial. ``disturbance`` lasts from ``start`` to ``end`` seconds."""

    seed: int
    seconds: int = 30
    objects: Sequence[complex] = OBJECTS
    first_stay: int = 0
    disturbance: str = ""
    start: int = 0
    end: int = 0


def choreograph(trial: Trial) -> list[tuple[complex, float, str]]:
    """Return the position, the heading and the label of each frame. The mouse rests, explores an object, and so on."""
    rng = np.random.default_rng(trial.seed)
    poses = [(80 + 100j, 0.0, "")]

    def visit(goal: complex, heading: float, seconds: float, label: str) -> None:
        way = goal - poses[-1][0]
        poses.extend((point, cmath.phase(way), "") for point in np.linspace(goal - way, goal, 2 + int(abs(way) / 4)))
        for _ in range(round(seconds * FPS)):
            poses.append((goal + complex(*rng.normal(0, 0.4, 2)), heading + rng.normal(0, 0.06), label))

    stay = trial.first_stay
    while len(poses) < trial.seconds * FPS:
        visit(complex(*rng.uniform((30, 90), (130, 105))), rng.uniform(0, 6.3), rng.uniform(0.5, 1.5), "")
        index = rng.integers(2)
        heading = rng.uniform(-2.2, -1)
        goal = trial.objects[index] - cmath.rect(NOSE_LENGTH + OBJECT_RADIUS + 1, heading)
        visit(goal, heading, stay or rng.uniform(2.5, 4), LABELS[index])
        stay = 0
    return poses[: trial.seconds * FPS]


def render_video(path: Path, trial: Trial) -> pd.DataFrame:
    """Write the video of a trial, and return its true bouts."""
    poses = choreograph(trial)
    noise = np.random.default_rng(trial.seed).integers(0, 6, (7, 120, 160, 1), np.uint8)
    frames = np.empty((len(poses), 120, 160, 3), np.uint8)
    for index, (position, heading, _) in enumerate(poses):
        disturbance = trial.disturbance if trial.start <= index / FPS < trial.end else ""
        mice = [] if disturbance == "hidden" else [(position, heading)]
        frame = draw(mice, shift=9 + 6j if disturbance == "bumped" else 0, objects=trial.objects)
        frames[index] = (frame // 16 if disturbance == "dark" else frame) + noise[index % len(noise)]
    write_video(path, frames)

    steps = pd.DataFrame({"label": [label for *_, label in poses], "start": np.arange(len(poses)) / FPS})
    steps["end"] = steps["start"] + 1 / FPS
    runs = steps.groupby(steps["label"].ne(steps["label"].shift()).cumsum())
    return runs.agg({"label": "first", "start": "min", "end": "max"}).query("label != ''")


@pytest.fixture(scope="module")
def study(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Fit on six coded trials. In two trials that nobody has coded, the light fails, and the mouse is hidden."""
    folder = tmp_path_factory.mktemp("unfamiliar")
    events = [
        render_video(folder / f"{name}.mp4", Trial(seed)).assign(path=f"{name}.mp4")
        for seed, name in enumerate("abcdef")
    ]
    pd.concat(events).to_csv(folder / "events.csv", index=False)
    render_video(folder / "dark.mp4", Trial(6, 20, disturbance="dark", start=12, end=20))
    render_video(folder / "hidden.mp4", Trial(7, 20, disturbance="hidden", start=12, end=20))

    names = [*"abcdef", "dark", "hidden"]
    pd.DataFrame({"file": [f"{name}.mp4" for name in names], "subject": names}).to_csv(
        folder / "sheet.csv", index=False
    )
    flowdistill.fit(folder / "events.csv", folder / "run", sheet=folder / "sheet.csv", folds=3, cores=1)
    return folder


def score(study: Path, trial: Trial) -> tuple[pd.DataFrame, str]:
    """Return the table of a new trial with the column ``true_seconds``, and the warnings."""
    bouts = render_video(study / "new.mp4", trial)
    model = flowdistill.load_model(study / "run")
    results = flowdistill.StudyResults.from_timelines([model.timeline(study / "new.mp4")], model)
    table = results.table().set_index("label")
    table["true_seconds"] = (bouts["end"] - bouts["start"]).groupby(bouts["label"]).sum()
    return table.fillna({"true_seconds": 0}), " ".join(results.warnings())


def is_right(table: pd.DataFrame) -> bool:
    limits = table["duration_low"] - MARGIN_SECONDS, table["duration_high"] + MARGIN_SECONDS
    return table["true_seconds"].between(*limits).all()


@pytest.mark.parametrize("seed", [10, 11])
def test_an_undisturbed_trial_is_right_and_not_flagged(study: Path, seed: int) -> None:
    table, _ = score(study, Trial(seed))
    assert is_right(table)
    assert not table["unfamiliar_seconds"].any()


@st.composite
def disturbed_trials(draw: st.DrawFn) -> Trial:
    trial = Trial(draw(st.integers(20, 99)))
    disturbance = draw(st.sampled_from(["moved", "dark", "hidden", "bumped"]))
    if disturbance == "moved":
        objects = list(OBJECTS)
        objects[draw(st.integers(0, 1))] += complex(draw(st.integers(-30, 30)), draw(st.integers(-25, 25)))
        return trial._replace(objects=objects)
    start = draw(st.integers(5, 20))
    return trial._replace(disturbance=disturbance, start=start, end=start + draw(st.integers(3, 25)))


@settings(max_examples=10, phases=[Phase.explicit, Phase.generate], suppress_health_check=[HealthCheck.too_slow])
@given(disturbed_trials())
@example(Trial(20, objects=(OBJECTS[0], 75 + 20j)))
@example(Trial(21, disturbance="dark", start=10, end=12))
@example(Trial(79, disturbance="bumped", start=16, end=27))
@example(Trial(22, seconds=260, first_stay=255))
def test_a_disturbed_trial_is_right_or_flagged(study: Path, trial: Trial) -> None:
    table, warnings = score(study, trial)
    if (table["duration_verdict"] == "incomplete").all():
        assert "new.mp4" in warnings
        assert table["duration_low"].isna().all()
    else:
        assert is_right(table), table.filter(regex="seconds|duration").T


def test_checked_rows_get_a_verdict_only_if_their_unfamiliar_time_is_coded(
    study: Path, browser: Browser, tmp_path: Path
) -> None:
    shutil.copytree(study, tmp_path, dirs_exist_ok=True)
    with served(tmp_path) as url, open_page(browser, url) as page:
        press(page, "c")
        page.screenshot(path=tmp_path / "forecast.png")
        press(page, "Enter")
        while page.inner_text("#check-label") in LABELS:
            press(page, "Enter")
        page.screenshot(path=tmp_path / "unfamiliar.png")

        press(page, "x", "Enter")
        page.wait_for_selector("#recordings:not([hidden])")
        press(page)
        page.screenshot(path=tmp_path / "coding.png")
        recordings = page.request.get(f"{url}checking").json()["recordings"]
        assert [len(recording["unfamiliar"]) for recording in recordings] == [1, 1]
        page.keyboard.press("r")
        page.wait_for_selector("#question[open], body[aria-busy=false]")
        press(page, *(["Enter"] if page.is_visible("#question") else []))

    results = flowdistill.load_results(tmp_path / "run")
    table = results.table().query("label == 'left' and subject in ['dark', 'hidden']").sort_values("hand_fraction")
    np.testing.assert_allclose(
        table.filter(regex="(hand|checked|unknown)_f"), [[0, 0.6, 0.4], [0.4, 0.6, 0]], atol=0.05
    )
    assert list(table["duration_verdict"] == "incomplete") == [True, False]
    assert [name in " ".join(results.warnings()) for name in table["observation"]] == [True, False]
