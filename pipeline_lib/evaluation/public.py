"""Public networks that predict as they are: an imported checkpoint, with the clips that its publisher judged it by."""

from pathlib import Path

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.configuration.experiments import IMPORTED, PUBLISHERS
from pipeline_lib.errors import UserError
from pipeline_lib.models.importing.availability import fetched, unfetchable
from pipeline_lib.models.importing.sources import find_source
from pipeline_lib.training.public_weights import import_checkpoint


def is_public(name: str) -> bool:
    """Whether a name is that of imported weights: ``torchvision/r2plus1d_18``, ``imported/NAME``."""
    return name.startswith((*PUBLISHERS, IMPORTED))


def find_imported(layout: Layout, name: str) -> Path:
    """The imported weights of that name; a public checkpoint that is not imported yet is imported now.

    Its file is taken from where downloads lie, or fetched.

    Args:
        layout: of the output root.
        name: of a source (``torchvision/r2plus1d_18``), or ``imported/NAME``.

    Raises:
        UserError: there are no such weights, and they cannot be fetched: the message has the ways out.
    """
    name = name.removeprefix(IMPORTED)
    path = layout.imported(name)
    if path.is_file():
        return path
    if not name.startswith(PUBLISHERS):
        by_hand = f"python -m pipeline_lib weights import SOURCE FILE --out {path}"
        raise UserError(f"{path} is missing: make it with `{by_hand}`.")
    source = find_source(name)
    problem = unfetchable(name, source, layout)
    if problem is not None:
        own = f"name a file of your own, the path of a weights.safetensors or imported/NAME in place of {name}"
        ways = problem.with_ways_out(own, "take a trained experiment by its name")
        raise UserError(f"The weights `{name}` are not there, and {ways}")
    import_checkpoint(name, fetched(name, source, layout, path), path)
    return path
