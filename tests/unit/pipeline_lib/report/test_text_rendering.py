"""Test how reports show code and unusual characters."""

import pytest

from pipeline_lib.report import plotting
from pipeline_lib.utils.text import inline_code


@pytest.mark.filterwarnings("error")
def test_characters_that_the_font_lacks_give_one_message(caplog: pytest.LogCaptureFixture) -> None:
    plotting._warn_about_font.cache_clear()
    for name, num_messages in (("seven", 0), ("七八", 1), ("सात", 1)):
        figure = plotting.panel_figure((2, 2))
        figure.suptitle(name)
        assert name in plotting.svg(figure, "plot", "")
        assert len(caplog.records) == num_messages


def test_backticks_become_code_and_the_rest_is_escaped() -> None:
    assert inline_code("Set `a: <b>` & `c`, not `") == "Set <code>a: &lt;b&gt;</code> &amp; <code>c</code>, not `"
