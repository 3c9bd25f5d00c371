"""Load Jinja templates."""

from collections.abc import Iterable
from importlib import resources

import jinja2


def templates(package: str, names: Iterable[str]) -> jinja2.Environment:
    """Return a Jinja environment for a package's templates, with autoescaping for HTML.

    Only the files in ``names`` can be loaded, because a stage's fingerprint covers only the files its modules list.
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
