"""Start `flowdistill review`, and operate its page in a browser."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import forkserver
from playwright.sync_api import Browser, Page
from small_project import program


@contextmanager
def served(folder: Path, *options: str) -> Iterator[str]:
    """Yield the address of a server for ``folder/run``, and then kill it as `kill -9` does."""
    command = [forkserver.python(), "-m", "flowdistill", "review", "run", "--no-browser", *options]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as server:
        try:
            yield re.search(r"http\S+", server.stdout.readline())[0]
        finally:
            program(server.pid).kill()


def open_page(browser: Browser, url: str) -> Page:
    page = browser.new_page(viewport={"width": 1366, "height": 768})
    page.set_default_timeout(120_000)
    page.goto(url)
    press(page)
    return page


def press(page: Page, *keys: str) -> None:
    """Press keys, and wait until the page has confirmed them."""
    for key in keys:
        page.keyboard.press(key)
    error = page.evaluate("""async () => {
        while (document.body.ariaBusy !== "false") await new Promise((resolve) => setTimeout(resolve, 10));
        return error.hidden ? "" : error.textContent;
    }""")
    assert not error


def name_class(page: Page, name: str) -> None:
    page.keyboard.press("n")
    page.keyboard.insert_text(name)
    press(page, "Enter")


def answer(page: Page, key: str, text: str = "") -> None:
    """Press a key that opens a dialog, type the answer, and confirm it."""
    page.keyboard.press(key)
    fill_dialog(page, text)


def fill_dialog(page: Page, text: str = "") -> None:
    page.wait_for_selector("#question[open]")
    page.keyboard.type(text)
    press(page, "Enter")


def retrain(page: Page) -> None:
    press(page, "t")
    page.wait_for_selector("#retrain:enabled", timeout=900_000)
    press(page)
    assert "failed" not in page.inner_text("#training-state"), page.text_content("#log pre")
