"""Test how reports show code and unusual characters."""

from pathlib import Path

import pytest

from pipeline_lib.report import plotting
from pipeline_lib.utils.text import inline_code


@pytest.mark.filterwarnings("error")
def test_characters_that_the_font_lacks_give_a_warning_only_in_a_png(tmp_path: Path) -> None:
    for name in ("seven", "सात", "七八"):
        figure = plotting.panel_figure((2, 2))
        figure.suptitle(name)
        assert name in plotting.svg(figure, "plot", "")
    with pytest.warns(UserWarning, match="missing from"):
        plotting.save_figure(tmp_path / "plot.png", figure)


def test_backticks_become_code_and_the_rest_is_escaped() -> None:
    assert inline_code("Set `a: <b>` & `c`, not `") == "Set <code>a: &lt;b&gt;</code> &amp; <code>c</code>, not `"
