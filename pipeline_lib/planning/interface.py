"""Define what a stage can look up when it plans a job, and what it returns."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

# Every job imports this module, but none of them plans anything.
if TYPE_CHECKING:
    from pipeline_lib.artifacts.layout import Layout
    from pipeline_lib.config.job_specs import (
        FramesSpec,
        ManifestSpec,
        MotionSpec,
        ProposalsSpec,
        ReportSpec,
        TimingSpec,
    )
    from pipeline_lib.config.root import Config
    from pipeline_lib.planning.replicate import Replicate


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


class Specs(Protocol):
    """The specs and inputs of the jobs that do not belong to a replicate. ``Plan`` implements it."""

    @property
    def synthetic_names(self) -> list[str]:
        """The names of the synthetic datasets."""

    @property
    def shared_store(self) -> "Layout | None":
        """The output root whose frames and flow are reused, if there is one."""

    def generate(self, name: str) -> "ManifestSpec":
        """Return the spec with which a synthetic dataset is rendered."""

    def manifest(self, name: str) -> "ManifestSpec":
        """Return the spec of a dataset's manifest."""

    def annotation_files(self, name: str) -> list[str]:
        """List the input files of a dataset's manifest."""

    def frames(self, dataset: str, frame_format: str) -> "FramesSpec":
        """Return the spec of a frame extraction job."""

    def motion(self, dataset: str, frame_format: str, motion: str) -> "MotionSpec":
        """Return the spec of a motion extraction job."""

    def proposals(self, dataset: str, frame_format: str, proposals: str) -> "ProposalsSpec":
        """Return the spec of a person proposal job."""

    def timing(self, name: str) -> "TimingSpec":
        """Return the spec for timing the networks of a target."""

    def report(self, name: str) -> "ReportSpec":
        """Return the spec of a target's report."""

    def report_inputs(self, name: str) -> list[Path]:
        """List the results that a target's report reads."""

    def datasets_behind(self, name: str) -> list[str]:
        """List the datasets that a target needs."""


class JobContext(Protocol):
    """The first argument of ``plan_job``.

    Attributes:
        config: The validated configuration.
        layout: The paths below the output root.
        scan_timeout: The seconds after which listing a dataset's videos is given up, and they count as unchanged.
        unscanned: The datasets for which this has happened.
    """

    config: "Config"
    layout: "Layout"
    scan_timeout: float
    unscanned: list[str]

    @property
    def plan(self) -> Specs:
        """The specs of the data stages and the reports."""

    def name(self, path: Path) -> str:
        """Return the name of the job that writes a file."""

    def replicate(self, wildcards: Mapping[str, str]) -> "Replicate":
        """Return the replicate that the wildcards ``experiment``, ``split`` and ``seed`` name."""
