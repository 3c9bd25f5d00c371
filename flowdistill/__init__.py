"""Train video models with motion distillation, and run them. See docs/using.md for a tour.

Start with ``fit`` to train a model on your own videos, or with ``load_model`` to use a trained one. This package only
re-exports the public API, which is implemented in ``pipeline_lib``.
"""

from typing import TYPE_CHECKING, Any

import pipeline_lib
from pipeline_lib import __all__ as __all__
from pipeline_lib import __version__ as __version__

if TYPE_CHECKING:
    from pipeline_lib import *  # noqa: F403
    from pipeline_lib.fit.api import fit as fit  # type: ignore[no-redef]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    # The attribute `pipeline_lib.fit` is a subpackage, so the lookup must bypass the attributes.
    return pipeline_lib.__getattr__(name)


def __dir__() -> list[str]:
    return list(__all__)
