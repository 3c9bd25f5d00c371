"""Check that the Overview sorts and filters by the columns of the sheet, and that the page shows when it is busy."""

import threading
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from playwright.sync_api import Browser, Page, expect
from review_page import open_page, press
from small_fit import write_video
from werkzeug.serving import make_server

from flowdistill.fitting.run_state import RunState, infer_dataset, make_spec
from flowdistill.runs.options import FitOptions, write_options
from flowdistill.study.extension import StudyExtension
from flowdistill.study.review.server import create_app
from flowdistill.study.review.session import Session

pytestmark = pytest.mark.slow

SHEET = """file,subject,treatment,dose
a.mp4,m10,drug,0.5
b.mp4,m9,saline,
c.mp4,m2,drug,0.25
d.mp4,m1,saline,10
"""


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a run on four recordings without features."""
    folder = tmp_path_factory.mktemp("study")
    for level, name in enumerate("abcd"):
        write_video(folder / "videos" / f"{name}.mp4", np.full((30, 32, 32, 3), 40 * level, np.uint8))
    options = FitOptions(labels=str(folder / "videos"), kind="recordings")
    run = folder / "run"
    write_options(run, options)
    (run / "sheet.csv").write_text(SHEET)
    RunState(spec=make_spec(run, options, infer_dataset(run, options, StudyExtension()), StudyExtension(), 1)).write()
    return run


@pytest.fixture
def page(browser: Browser, run: Path) -> Iterator[Page]:
    server = make_server("127.0.0.1", 0, create_app(Session(run), "token"), threaded=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield open_page(browser, f"http://127.0.0.1:{server.port}/token/#overview")
    server.shutdown()


def subjects(page: Page) -> list[str]:
    return page.locator("#overview-table td:nth-child(2)").all_inner_texts()


def test_the_overview_is_sorted_and_filtered_by_the_sheet(page: Page) -> None:
    page.get_by_role("button", name="dose").click()
    assert subjects(page) == ["m2", "m10", "m1", "m9"]
    page.get_by_role("button", name="dose").click()
    assert subjects(page) == ["m1", "m10", "m2", "m9"]
    page.locator("#overview-table").get_by_role("button", name="Subject").click()
    assert subjects(page) == ["m1", "m2", "m9", "m10"]

    page.get_by_label("Filter by treatment").select_option("drug")
    assert subjects(page) == ["m2", "m10"]
    page.click("#views a[href='#sheet']")
    page.wait_for_selector("#sheet-view")
    page.click("#views a[href='#overview']")
    page.wait_for_selector("#overview-view")
    assert subjects(page) == ["m2", "m10"]

    page.fill("#overview-search", "A.mp4")
    assert subjects(page) == ["m10"]


def test_a_blind_coder_gets_no_columns_of_the_sheet(run: Path) -> None:
    assert "saline" in str(Session(run, "Ann").state())
    assert "saline" not in str(Session(run, "Ann", is_blind=True).state())


def test_a_slow_download_shows_the_indicator(page: Page) -> None:
    expect(page.locator("#waiting")).to_be_hidden()
    pending = []
    page.route("**/labels.csv", lambda route: pending.append(route))
    page.get_by_text("Export labels").click()
    expect(page.locator("#waiting")).to_be_visible(timeout=60_000)

    with page.expect_download() as download:
        pending[0].continue_()
    assert download.value.suggested_filename == "labels.csv"
    assert "a.mp4" in download.value.path().read_text()
    press(page)
    expect(page.locator("#waiting")).to_be_hidden()
