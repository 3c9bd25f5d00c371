"""Propose person boxes on the keyframes of one shard."""

from collections.abc import Mapping
from pathlib import Path

from pydantic import Json

from pipeline_lib.config import stage_modules
from pipeline_lib.config.base import non_default
from pipeline_lib.config.job_specs import ProposalsSpec
from pipeline_lib.config.models import local_files
from pipeline_lib.config.proposals import BoxFile, HubDetector, TorchvisionDetector
from pipeline_lib.config.root import Config
from pipeline_lib.planning.interface import JobContext, JobPlan


def rule_of(config: Config, name: str) -> str:
    """Return the rule for a source of proposals."""
    return "propose" if config.proposals[name].source == "torchvision" else "propose_without_detector"


def plan_job(jobs: JobContext, wildcards: Mapping[str, str]) -> JobPlan:
    """Plan a shard of proposals. A file of boxes or weights counts by its content, and not by its path."""
    name = wildcards["proposals"]
    proposals = jobs.config.proposals[name]
    files = {}
    if isinstance(proposals, BoxFile):
        files[f"proposals.{name}"] = Path(proposals.path).expanduser()
    elif isinstance(proposals, TorchvisionDetector) and proposals.weights_file:
        files[f"proposals.{name}"] = proposals.weights_file
    elif isinstance(proposals, HubDetector):
        files = {f"detector/{path.name}": path for path in local_files(proposals.model)}
    return JobPlan(
        non_default(proposals, {"path"}),
        {"spec": jobs.plan.proposals(wildcards["dataset"], wildcards["frame_format"], name)},
        modules=stage_modules.proposal_modules(proposals),
        files={label: str(path) for label, path in files.items()},
        rule=rule_of(jobs.config, name),
    )


def run(spec: Json[ProposalsSpec], frames: Path, manifest: Path, output: Path) -> None:
    """Compute the box proposals of one frames shard. --manifest names the summary.json of its dataset."""
    from pipeline_lib.tasks.detection.proposals import propose

    propose(spec, frames, manifest.parent, output)
