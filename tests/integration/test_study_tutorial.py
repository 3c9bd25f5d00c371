"""Follow docs/study.md in Chromium, and recompute its numbers from the exported events without the library.

The screenshots of the tutorial are left in the test's temporary folder.
"""

import re
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from documents import REPOSITORY, blocks, commands
from playwright.sync_api import Browser, Page
from review_page import answer, name_class, open_page, press, retrain, served
from sklearn.metrics import cohen_kappa_score
from small_fit import flowdistill

pytestmark = [pytest.mark.slow, pytest.mark.media, pytest.mark.timeout(3600)]

CLASSES = ["fall", "sit_down", "stand_up"]
FPS = 9
NUM_SECOND_CODINGS = 8
KEYS = ["subject", "lighting", "label"]


def write_study(source: Path) -> pd.DataFrame:
    """Copy the tutorial's recordings to the current folder, write their sheet, and return their true events."""
    truth = pd.read_csv(source / "events.csv")
    truth = truth[truth["path"].str.endswith(("2.mp4", "3.mp4", "4.mp4", "5.mp4"))]
    sheet = truth[["path", "group"]].drop_duplicates().set_axis(["file", "subject"], axis=1)
    sheet = sheet.assign(lighting=sheet["file"].str.extract("(light|dark)")[0])
    sheet.to_csv("sheet.csv", index=False)

    Path("videos").mkdir()
    for file in sheet["file"]:
        shutil.copyfile(source / file, file)
    return truth


def playing(page: Page, truth: pd.DataFrame, selector: str) -> str:
    """Recognize the video in a player by its content, because blind coding and checking hide its name."""
    content = page.request.get(page.locator(selector).evaluate("video => video.currentSrc")).body()
    return next(path for path in truth["path"].unique() if Path(path).read_bytes() == content)


def code_recording(page: Page, truth: pd.DataFrame, max_shift: int = 0) -> None:
    """Code and finish the open recording by keyboard, with boundaries that are off by up to ``max_shift`` frames."""
    random = np.random.default_rng(0)
    for event in truth[truth["path"] == playing(page, truth, "#player")].itertuples():
        for second in (event.start, event.end):
            answer(page, "g", str(round(second * FPS) + random.integers(-max_shift, max_shift + 1)))
            press(page, str(CLASSES.index(event.label) + 1))
    press(page, "f")


def check_suggestions(page: Page, truth: pd.DataFrame, count: int | None = None) -> list[str]:
    """Decide ``count`` suggestions (or all) correctly, fixing ends that are 1 s off, and return the file of each."""
    paths = []
    while page.is_visible("#checking") and len(paths) != count:
        assert not re.search(r"light|dark|2017", page.inner_text("body"))
        paths.append(playing(page, truth, "#check-frame video:not(.waiting)"))
        recordings = page.request.get(page.url.partition("#")[0] + "checking").json()["recordings"]
        suggestion = min((one for entry in recordings for one in entry["suggestions"]), key=lambda one: one["order"])
        assert page.inner_text("#check-label") == suggestion["label"]

        bouts = truth[truth["path"] == paths[-1]]
        shown = bouts[(bouts["start"] < suggestion["end"]) & (suggestion["start"] < bouts["end"])]
        if shown.empty:
            press(page, "x")
            continue
        bout = shown.iloc[(shown["label"] == suggestion["label"]).argmax()]
        for edge, go_to, move in (("start", "ArrowUp", "i"), ("end", "ArrowDown", "o")):
            frames = round((bout[edge] - suggestion[edge]) * FPS)
            if abs(frames) >= FPS:
                press(page, go_to, *["ArrowRight" if frames > 0 else "ArrowLeft"] * abs(frames), move)
                page.screenshot(path="checking.png")
        press(page, "Enter" if bout["label"] == suggestion["label"] else str(CLASSES.index(bout["label"]) + 1))
    return paths


def measures_by_pandas(events: pd.DataFrame) -> pd.DataFrame:
    """Compute the measures of each subject, lighting and class."""
    trials = events[["observation", "subject", "lighting", "trial_end"]].drop_duplicates()
    bouts = events.assign(seconds=events["end"] - events["start"]).groupby(["observation", "label"], as_index=False)
    bouts = bouts.agg(bouts=("start", "size"), seconds=("seconds", "sum"), onset=("start", "min"))
    rows = trials.merge(pd.DataFrame({"label": CLASSES}), how="cross").merge(bouts, how="left")
    rows["latency"] = rows["onset"].fillna(rows["trial_end"])
    rows["censored"] = rows["onset"].isna()
    rows["observed"] = rows["trial_end"]

    table = rows.groupby(KEYS).agg(
        bouts=("bouts", "sum"),
        total_seconds=("seconds", "sum"),
        latency_seconds=("latency", "mean"),
        latency_censored=("censored", "any"),
        observed_seconds=("observed", "sum"),
    )
    return table.assign(bouts_per_minute=60 * table["bouts"] / table["observed_seconds"]).astype(float)


def agreement_by_libraries(labels: pd.DataFrame, label: str) -> tuple[float, float]:
    """Compute the coders' frame-by-frame kappa, and the ICC of the fraction of each subject's time in bouts."""
    import pingouin

    finished = labels.query("label == 'annotated' and start == 0")
    shared = labels[labels["path"].isin(finished["path"][finished["path"].duplicated()])]
    frames = {"Ann": [], "Ben": []}
    totals = []
    for (path, coder), rows in shared.groupby(["path", "coder"]):
        times = np.arange(0.5 / FPS, rows["end"].max(), 1 / FPS)[:, None]
        starts, ends = rows.loc[rows["label"] == label, ["start", "end"]].to_numpy().T
        frames[coder].extend(((starts <= times) & (times < ends)).any(axis=1))
        trial = {"subject": Path(path).name[:8], "coder": coder, "observed": rows["end"].max()}
        totals.append(trial | {"seconds": (ends - starts).sum()})

    sums = pd.DataFrame(totals).groupby(["subject", "coder"], as_index=False).sum()
    sums["fraction"] = sums["seconds"] / sums["observed"]
    iccs = pingouin.intraclass_corr(sums, "subject", "coder", "fraction").set_index("Type")["ICC"]
    return cohen_kappa_score(frames["Ann"], frames["Ben"]), iccs["ICC(A,1)"]


def read_results_view(page: Page) -> tuple[list[float], str]:
    """Download every file of the Results view, and return the measures and the methods paragraph that it shows."""
    press(page, "v")
    page.wait_for_selector("#table td")
    press(page, "s")
    page.screenshot(path="results.png")
    for link in page.locator("#results a:visible").all():
        with page.expect_download() as download:
            link.click()
        download.value.save_as(Path("downloads", download.value.suggested_filename))

    page.locator("#agreement").evaluate("table => table.previousElementSibling.scrollIntoView()")
    page.screenshot(path="agreement.png")
    cells = page.locator("#table .value").all_inner_texts()
    return [float(cell.removeprefix("> ")) for cell in cells], page.inner_text("#methods")


def test_the_tutorial_equals_an_independent_calculation(
    browser: Browser, media: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    sheet, *shell, python = blocks(REPOSITORY / "docs" / "study.md")
    create, as_ann, as_ben, as_ann_again, *exports = [words[1:] for block in shell for words in commands(block.text)]
    truth = write_study(media / "thermal_ceiling")
    assert Path("sheet.csv").read_text().startswith(sheet.text)

    hand_coded = sorted(path for path in truth["path"].unique() if path.endswith(("2.mp4", "4.mp4")))
    flowdistill(tmp_path, *create)
    with served(tmp_path, *as_ann[2:]) as url, open_page(browser, url) as page:
        for name in CLASSES:
            name_class(page, name)
        for path in hand_coded:
            page.select_option("#recording", index=sorted(truth["path"].unique()).index(path))
            press(page)
            code_recording(page, truth)
    with served(tmp_path, *as_ben[2:]) as url, open_page(browser, url) as page:
        for _ in range(NUM_SECOND_CODINGS):
            while playing(page, truth, "#player") not in hand_coded:
                press(page, "PageDown")
            code_recording(page, truth, max_shift=4)
    with served(tmp_path, *as_ann_again[2:]) as url, open_page(browser, url) as page:
        retrain(page)
        press(page, "c")
        page.screenshot(path="forecast.png")
        forecast = page.inner_text("#forecast")
        press(page, "Enter")
        checked = check_suggestions(page, truth, 10)
        left = page.inner_text("#check-progress").split()[0]
    with served(tmp_path, *as_ann_again[2:]) as url, open_page(browser, url) as page:
        press(page, "c", "Enter", "x", "Control+z")
        assert page.inner_text("#check-progress").split()[0] == left
        checked += check_suggestions(page, truth)
        shown, methods = read_results_view(page)
    for words in exports:
        flowdistill(tmp_path, *words)
    variables = {}
    exec(python.text, variables)

    for name in ("tidy.csv", "wide.csv", "events.csv", "plot.svg"):
        assert Path(name).read_bytes() == Path("downloads", name).read_bytes(), name
    assert variables["results"].methods() == methods

    events = pd.read_csv("events.csv")
    is_by_hand = ("videos/" + events["observation"].str.removeprefix("videos/")).isin(hand_coded)
    expected_bouts = truth[truth["path"].isin(hand_coded)].sort_values(["path", "start"])[["start", "end"]]
    np.testing.assert_allclose(events.loc[is_by_hand, ["start", "end"]], expected_bouts, atol=0.01)
    assert set(events.loc[is_by_hand, "source"]) == {"hand"}
    assert set(events.loc[~is_by_hand, "source"].dropna()) == {"checked"}
    assert checked != sorted(checked)
    assert not set(checked) & set(hand_coded)

    num_checked = (events["source"] == "checked").sum()
    assert num_checked > 0.8 * (len(truth) - len(expected_bouts))
    found = re.search(r"led to (\d+ of \d+)", forecast)[1]
    assert found.endswith(f" of {len(expected_bouts)}")
    assert f"{found} hand-coded bouts" in methods
    assert f"gave {num_checked} bouts" in methods

    tidy = pd.read_csv("tidy.csv", index_col=KEYS)
    expected = measures_by_pandas(events).loc[tidy.index]
    assert len(expected) == 4 * 2 * len(CLASSES)
    for table in (tidy, variables["table"]):
        np.testing.assert_allclose(table[expected.columns].astype(float), expected, atol=0.001)
    np.testing.assert_allclose(shown, np.ravel(expected[["bouts", "total_seconds", "latency_seconds"]]), atol=0.006)
    wide = expected.pivot_table("total_seconds", ["label", "subject"], "lighting")
    np.testing.assert_allclose(pd.read_csv("wide.csv")[["dark", "light"]], wide, atol=0.001)

    labels = pd.read_csv("labels.csv")
    agreement = pd.read_csv("downloads/agreement.csv", index_col=["raters", "measure", "label"])
    agreement = agreement.sort_index().loc["Ann vs. Ben", "duration"]
    for label, axes in zip(CLASSES, variables["results"].plot(group_by="lighting").axes, strict=True):
        means = [bar[0].get_ydata()[0] for bar in axes.containers]
        np.testing.assert_allclose(means, wide.loc[label].mean(), atol=0.001)
        reported = agreement.loc[label, ["kappa", "icc"]].astype(float)
        np.testing.assert_allclose(reported, agreement_by_libraries(labels, label), atol=0.001)
        assert float(re.findall(rf"For {label}, kappa ([\d.]*\d)", methods)[-1]) == pytest.approx(
            reported["kappa"], abs=0.006
        )

    coded = labels.query("label == 'annotated' and start == 0").drop_duplicates("path")
    hand_fraction = (coded["end"] - coded["start"]).sum() / (expected["observed_seconds"].sum() / len(CLASSES))
    assert f"{hand_fraction:.1%} was coded by hand" in methods
    assert f"{1 - hand_fraction:.1%} was scored by checking" in methods
    assert "without review" not in methods
