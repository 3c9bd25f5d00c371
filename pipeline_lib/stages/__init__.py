"""Define the stages of the workflow, one per module. docs/snakemake.md shows how to add one.

A rule in ``rules/`` declares the files that a stage reads and writes, and names its module. That module defines:

- ``run``, which computes the result. Its parameters are the options of ``python -m pipeline_lib job STAGE``. The
  workflow fills them by name: from the rule's inputs and wildcards, from the ``JobPlan``, and with ``output``, ``root``
  and ``threads``. If the rule writes several files, ``output`` is their folder. It may return an exit status.
  Decorate it with ``recorded``, unless it manages its own ``Stage`` in order to resume or to write several files.
- ``plan_job(jobs, wildcards)``, if the stage has settings. It takes a ``JobContext``, and returns a ``JobPlan``, or
  None if another stage writes this file. Both types are in ``pipeline_lib.planning.interface``.
- ``describe(result)``, if the value that ``run`` returns should be summarized in the log.

The cache key covers ``run`` and everything that it uses, but not the other two functions.

Snakemake imports these modules, and jobs import them in minimal environments. Import large libraries inside ``run``.
"""

import importlib
import pkgutil
from types import ModuleType


def stage_names() -> list[str]:
    """List the stages, which are the modules of this package."""
    return [module.name for module in pkgutil.iter_modules(__path__)]


def load_stage(name: str) -> ModuleType:
    """Import the module of a stage."""
    return importlib.import_module(f"{__name__}.{name}")
