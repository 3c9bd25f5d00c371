"""Format tables for the terminal, load Jinja templates, and embed images in pages."""

import base64
import re
from collections.abc import Container, Iterable, Sequence
from importlib import resources

import jinja2
from markupsafe import Markup, escape
from tabulate import tabulate


def load_template(package: str, names: Sequence[str]) -> jinja2.Template:
    """Load a Jinja template from a package, with autoescaping for HTML.

    Args:
        package: The name of the package that contains the files.
        names: The main template, followed by the files that it includes. It cannot include unlisted files, because
            they would be missing from the stage's fingerprint.
    """
    folder = resources.files(package)
    environment = jinja2.Environment(
        loader=jinja2.DictLoader({name.rpartition("/")[2]: (folder / name).read_text("utf-8") for name in names}),
        autoescape=jinja2.select_autoescape(["html.j2"]),
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
        undefined=jinja2.StrictUndefined,
    )
    environment.filters["inline_code"] = inline_code
    return environment.get_template(names[0])


def inline_code(text: str) -> Markup:
    """Escape a message for HTML, and turn each part between backticks into a ``code`` element."""
    return Markup(re.sub(r"`([^`]+)`", r"<code>\1</code>", str(escape(text))))


def data_url(image: bytes | memoryview, file_format: str = "jpeg") -> str:
    """Return the URL that embeds an encoded image in a page."""
    return f"data:image/{file_format};base64,{base64.b64encode(image).decode()}"


def text_table(header: Sequence[str], rows: Iterable[Sequence[str]], left: Container[int] = (0,)) -> str:
    """Format a plain-text table.

    Args:
        header: The column titles.
        rows: The cells, which are printed as given.
        left: Indices of the left-aligned columns. The others are right-aligned.
    """
    sides = ["left" if column in left else "right" for column in range(len(header))]
    table: str = tabulate(list(rows), header, tablefmt="simple", disable_numparse=True, colalign=sides)
    return table
