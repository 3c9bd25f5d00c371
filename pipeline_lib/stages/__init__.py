"""Define the stages of the workflow, one per module. docs/snakemake.md shows how to add one.

A rule in ``rules/`` declares the files that a stage reads and writes, and names its module. That module defines:

- ``run``, which computes the result. Its parameters are the options of ``python -m pipeline_lib job STAGE``. The
  workflow fills them by name: from the rule's inputs and wildcards, from the ``JobPlan``, and with ``output``, ``root``
  and ``threads``. If the rule writes several files, ``output`` is their folder. It may return an exit status.
  Decorate it with ``recorded``, unless it manages its own ``Stage`` in order to resume or to write several files.
- ``plan_job(jobs, wildcards)``, if the stage has settings. It returns a ``JobPlan``, or None if another stage writes
  this file.
- ``describe(result)``, if the value that ``run`` returns should be summarized in the log.

The cache key covers ``run`` and everything that it uses, but not the other two functions.

Snakemake imports these modules, and jobs import them in minimal environments. Import large libraries inside ``run``.
"""

import importlib
import pkgutil
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any


@dataclass(frozen=True)
class JobPlan:
    """The part of a job that depends on the configuration. The rule declares the rest.

    Attributes:
        parameters: The settings that affect the result, as JSON data. They are part of the cache key.
        options: Further arguments of ``run``, which are not part of the key.
        lookups: The value of each name in the rule's input patterns that is not a wildcard of its output. As in
            Snakemake's ``expand``, a list gives one file per value. None gives no file.
        unused: The rule's inputs that this job does not read.
        parts: The parts of an input that the job depends on, by the input's name. The default is all of it.
        modules: Modules that the job imports by name, which the key would otherwise miss.
        files: The paths of external input files, such as annotations, by label.
        rule: The rule that runs the job, if it is derived from the declaring rule with ``use rule``.
    """

    parameters: Mapping[str, Any] = field(default_factory=dict)
    options: Mapping[str, Any] = field(default_factory=dict)
    lookups: Mapping[str, Any] = field(default_factory=dict)
    unused: Collection[str] = ()
    parts: Mapping[str, Sequence[str]] = field(default_factory=dict)
    modules: Sequence[str] = ()
    files: Mapping[str, str] = field(default_factory=dict)
    rule: str | None = None


def stage_names() -> list[str]:
    """List the stages, which are the modules of this package."""
    return [module.name for module in pkgutil.iter_modules(__path__)]


def load_stage(name: str) -> ModuleType:
    """Import the module of a stage."""
    return importlib.import_module(f"{__name__}.{name}")
