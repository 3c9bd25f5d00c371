"""Text from Jinja templates."""

from collections.abc import Iterable
from importlib import resources

import jinja2


def templates(package: str, names: Iterable[str]) -> jinja2.Environment:
    """The templates in a package's folder; those of HTML escape what they are given.

    Args:
        package: a name.
        names: of the files; no others can be read, since the fingerprint of a stage covers only what a module names.
    """
    folder = resources.files(package)
    return jinja2.Environment(
        loader=jinja2.DictLoader({name: (folder / name).read_text("utf-8") for name in names}),
        autoescape=jinja2.select_autoescape(["html.j2"]),
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
        undefined=jinja2.StrictUndefined,
    )
