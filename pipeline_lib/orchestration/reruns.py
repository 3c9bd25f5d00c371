"""Decide which jobs have to run by comparing their cache keys with the ledger. This module never writes files."""

import copy
import datetime
import json
import os
import secrets
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cache, cached_property
from pathlib import Path
from typing import Any, Literal

from pipeline_lib.artifacts import ledger
from pipeline_lib.artifacts.checkpoint_files import read_provenance
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.code_choices import code_in_key
from pipeline_lib.artifacts.fingerprint import code_identity
from pipeline_lib.artifacts.layout import SUMMARY, Layout
from pipeline_lib.artifacts.ledger import Job, State, describe, read_state
from pipeline_lib.artifacts.manifest_summary import find_manifest
from pipeline_lib.artifacts.provenance import Record, read_record, require_record
from pipeline_lib.config.experiments import IMPORTED
from pipeline_lib.config.relative_paths import convert_paths
from pipeline_lib.orchestration.changes import MAX_CHANGES, describe_changes, differences
from pipeline_lib.orchestration.jobs import THREADS, Jobs
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.released import describe_switch, earlier_setting
from pipeline_lib.orchestration.runtime.flags import Flags
from pipeline_lib.stages.extract_frames import accepts_new_copies
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.video.integrity import changed_videos

RESTORED = "restored from an earlier run, not recomputed"
"""The reason of a decision to restore a result, unless there is a more specific one."""

_MAX_LINES = 12


@dataclass(frozen=True)
class Decision:
    """The action that brings one artifact up to date, and the reason for it.

    Attributes:
        action: ``done`` if the artifact is up to date, ``restore`` to retrieve it from the store, ``run`` to compute
            it, or ``lazy`` for a deleted shard that is recomputed only if a job that reads it has to run.
        state: The artifact's entry in the ledger.
        description: The values that are hashed into the job's key, or None if the inputs are not known yet.
        result: The ledger's entry for that key, or None if the job has to run first.
        reason: Why an existing result is not used.
        is_shared: Whether ``restore`` or ``lazy`` links the result from the shared store.
        lineage: The lineage that a shard keeps, if it has to run but its settings have not changed.
    """

    action: Literal["done", "restore", "run", "lazy"]
    state: State
    description: dict[str, Any] | None = None
    result: dict[str, Any] | None = None
    reason: str = ""
    is_shared: bool = False
    lineage: str | None = None

    @property
    def is_restored(self) -> bool:
        """Whether the rule ``restore`` provides the artifact, if it is requested."""
        return self.action == "restore" or (self.action == "lazy" and self.is_shared)

    @property
    def parts(self) -> dict[str, str]:
        """The digests of the result that are known before any job runs."""
        if self.result is not None:
            return dict(self.result["parts"])
        return {ledger.LINEAGE: self.lineage} if self.lineage else {}


def _without_locations(description: dict[str, Any]) -> dict[str, Any]:
    """Replace each file in the description of a manifest by its digest, and drop the paths of its folders."""
    description = copy.deepcopy(description)
    digests = description["inputs"]
    convert_paths(description["parameters"]["dataset"], lambda path: digests.pop(path, ""))
    return description


def _manifest_changes(record: Record, plan: Plan, job: Job) -> list[str]:
    """List the settings and annotation files that differ from a manifest's. Moved or deleted files do not count."""
    dataset = plan.manifest(Path(job.name).parent.name).dataset
    recorded = record["parameters"]["dataset"] | {"filter": record["parameters"]["filter"]}
    current = {key: value for key, value in dataset.model_dump(mode="json").items() if key in recorded}
    digests = describe(job, {}, State(), lambda _: {})["inputs"]
    for key in ("ids", "classes"):
        if current["filter"][key] is not None:
            current["filter"][key] = digests.pop(current["filter"][key], None) or recorded["filter"][key]

    # A folder of annotations may hold files that the manifest has not read.
    known_digests = set(record["inputs"].values())
    candidates = dataset.annotations.values() if known_digests <= set(digests.values()) else digests
    edited_files = [file for file in candidates if digests.get(file) not in (None, *known_digests)]
    settings = differences({key: recorded[key] for key in current}, current)
    return [*settings, *(f"{file} changed" for file in edited_files)]


def _is_complete(artifact: Path, result: Mapping[str, Any]) -> bool:
    """Return whether a result in the ledger is the current version of its artifact, and has all of its files."""
    is_current = ledger.current_digest(artifact) == result["digest"]
    return is_current and all((artifact.parent / name).exists() for name in result["files"])


def new_invocation_id() -> str:
    """Return a unique name for an invocation that starts now."""
    return f"{datetime.datetime.now():%Y%m%d-%H%M%S}-{secrets.token_hex(2)}"


class Reruns:
    """Decide for each job of a plan whether it has to run. Decisions are made on demand and then cached.

    Args:
        plan: The configuration's jobs.
        flags: Snakemake's options.
        ignores_moves: Whether a manifest is up to date if its dataset has only been moved or copied. The results are
            still valid then, but jobs would need the new paths.

    Attributes:
        requested: The artifacts that the targets ask for, in order.
        downloads: The summaries of the requested downloads.
        scheduled: The token of each artifact that Snakemake has been asked to produce.
    """

    def __init__(self, plan: Plan, flags: Flags | None = None, ignores_moves: bool = False) -> None:
        self.plan = plan
        self.ignores_moves = ignores_moves
        self.layout = plan.layout
        self.jobs = Jobs(plan)
        self.flags = flags or Flags()
        self.invocation_id = new_invocation_id()
        self.requested: dict[str, None] = {}
        self.downloads: list[str] = []
        self.scheduled: dict[str, Path] = {}
        self.build = cache(self.jobs.build)
        self.upstream = cache(self._upstream)
        self.manifests = cache(self._manifests)
        self._forced_artifacts = {self.jobs.name(Path(word)) for word in self.flags.forced}
        self._identities: dict[str, dict[str, Any]] = {}
        self._assumed_code: Mapping[str, dict[str, Any]] = {}
        self._decisions: dict[str, Decision] = {}
        self._built: set[str] = set()
        self._explained: set[str] = set()
        self._wanted: set[str] = set()

    def rule(self, name: str) -> str:
        """Return the name of the rule that makes an artifact."""
        return self.build(name).rule

    def is_forced(self, name: str) -> bool:
        """Return whether the command line asks to recompute an artifact even if it is up to date."""
        if name in self._built or not (self.flags.forced or self.flags.force_all):
            return False
        return self.flags.force_all or name in self._forced_artifacts or self.rule(name) in self.flags.forced

    def job(self, name: str) -> Job:
        """Return the job that makes an artifact."""
        return self.build(name).job

    def _upstream(self, name: str) -> tuple[str, ...]:
        return tuple(dict.fromkeys(other for source in self.job(name).inputs for other in source.names))

    def _manifests(self, name: str) -> tuple[str, ...]:
        """Return the manifests that an artifact depends on, with each parent dataset before its subsets."""
        names = [manifest for other in self.upstream(name) for manifest in (*self.manifests(other), other)]
        return tuple(other for other in dict.fromkeys(names) if other.startswith("manifests/"))

    def closure(self, names: Iterable[str]) -> list[str]:
        """Return the given artifacts and their transitive dependencies in breadth-first order."""
        queue = list(dict.fromkeys(names))
        visited = set(queue)
        for name in queue:
            queue += [other for other in self.upstream(name) if other not in visited]
            visited.update(self.upstream(name))
        return queue

    def omitted(self) -> set[str]:
        """Return the requested artifacts and dependencies that ``--omit-from`` names, and all that depend on them."""
        omitted: set[str] = set()
        for name in self.in_order(self.closure(self.requested)) if self.flags.omitted else ():
            is_named = self.rule(name) in self.flags.omitted or str(self.layout.root / name) in self.flags.omitted
            if is_named or omitted.intersection(self.upstream(name)):
                omitted.add(name)
        return omitted

    def selected(self) -> list[str]:
        """List the requested artifacts and their dependencies, without those that ``--omit-from`` cuts off."""
        omitted = self.omitted()
        return [name for name in self.closure(self.requested) if name not in omitted]

    def in_order(self, names: Iterable[str]) -> list[str]:
        """Sort artifacts by the length of their longest chain of inputs, and then by name."""

        @cache
        def depth(name: str) -> int:
            return 1 + max(map(depth, self.upstream(name)), default=0)

        return sorted(names, key=lambda name: (depth(name), name))

    def decide(self, name: str) -> Decision:
        """Decide whether an artifact is up to date, can be restored, or has to be computed."""
        if name not in self._decisions:
            job = self.job(name)
            is_kept = job.stage == "manifest" and self.plan.dataset(Path(name).parent.name).keep_manifest
            decision = self._keep_manifest(job) if is_kept else self._prefer_shared(job, self._decide(job))
            if self._reads_new_copies(job, decision):
                decision = replace(decision, result=None)
            if self.is_forced(name):
                # The result of a forced job is unknown, so the downstream jobs are scheduled too.
                decision = replace(decision, action="run", result=None, reason="forced")
            elif decision.is_restored and self.flags.until and self.rule(name) in self.flags.until:
                # With --until, Snakemake would drop the `restore` rule. The regular job can restore the result too.
                decision = replace(decision, action="run")
            elif job.is_shard and decision.result is None and decision.state.results:
                settings = ledger.describe_settings(job, self.code_in_key(job.name), decision.state)
                decision = replace(decision, lineage=decision.state.lineage(digest(settings)))
                if decision.lineage and not (self.layout.root / name).exists():
                    # Only the videos of this deleted shard have changed, which affects no job unless it reads them.
                    decision = replace(decision, action="lazy", reason="")
            elif job.stage == "train" and decision.action != "done":
                switch = self._describe_switch(name, read_record(self.layout.root / name))
                decision = replace(decision, reason=switch or decision.reason)
            self._decisions[name] = decision
        return self._decisions[name]

    def _reads_new_copies(self, job: Job, decision: Decision) -> bool:
        """Return whether a lost shard would be extracted from changed videos, so that its content is not known yet."""
        is_lost = decision.action in ("run", "lazy") and decision.result is not None and not decision.is_shared
        if job.stage != "extract_frames" or not is_lost:
            return False
        wildcards = self.jobs.wildcards(job.name)
        shard_list = self.layout.shard_list(wildcards["dataset"], wildcards["shard"])
        return accepts_new_copies(self.plan.configuration, wildcards["dataset"]) and bool(changed_videos(shard_list))

    def _describe_switch(self, name: str, record: Record | None) -> str:
        return describe_switch(self.jobs.replicate(self.jobs.wildcards(name)), record or {})

    @cached_property
    def shared_store(self) -> Layout | None:
        """The output root that ``shared_store`` names. Raises ``UserError`` if it cannot be used."""
        store = self.plan.shared_store
        if store is None:
            return None
        folders = [store.root / name for name in (".jobs", "frames") if os.path.exists(store.root / name)]  # noqa: PTH110
        if not folders or not all(os.access(folder, os.R_OK | os.X_OK) for folder in folders):
            raise UserError(
                f"shared_store: {store.root} is not a readable output folder. Name the `output` of whoever extracted "
                "the frames, and check that it is mounted and that you have permission to read it."
            )
        return store

    def _prefer_shared(self, job: Job, decision: Decision) -> Decision:
        """Link frames or flow from the shared store instead of computing them, if it has a result for the same key."""
        if not job.is_intermediate or decision.action not in ("run", "lazy") or self.shared_store is None:
            return decision
        shared = decision.description and ledger.find_shared(self.shared_store, job.name, decision.description)
        if not shared:
            return decision
        if decision.action == "lazy":
            return replace(decision, is_shared=True)
        result = decision.result or decision.state.as_successor(digest(decision.description), shared.result)
        return replace(decision, action="restore", result=result, reason="", is_shared=True)

    def unshared_reasons(self) -> dict[str, str]:
        """Say for each folder of shards that is about to be computed why the shared store cannot provide it."""
        reasons = {}
        for name, rule in self.planned_jobs().items():
            description = self.decide(name).description
            is_computed = rule != "restore" and self.job(name).is_intermediate and not self.is_forced(name)
            if is_computed and description and self.shared_store:
                shared = read_state(self.shared_store, name).description
                changes = describe_changes(shared, description) if shared else ""
                reasons[name.rpartition("/")[0]] = changes or "it does not have these files"
        return reasons

    def code(self, name: str) -> dict[str, Any]:
        """Return the identity of the code that an artifact's job would run."""
        job = self.job(name)
        # All shards of a stage have the same code identity, so it is computed once.
        key = digest([job.stage, job.modules, job.parameters])
        if key not in self._identities:
            self._identities[key] = code_identity(job.stage, job.modules, job.parameters)
        return self._identities[key]

    def code_in_key(self, name: str) -> dict[str, Any]:
        """Return the code identity in an artifact's key. It is an earlier one if the user has kept the result."""
        return self._assumed_code.get(name) or code_in_key(self.layout, name, self.code(name))

    def with_code(self, code: Mapping[str, dict[str, Any]]) -> "Reruns":
        """Return the decisions that would be made if some artifacts had the given code identities in their keys."""
        other = copy.copy(self)
        other._assumed_code = code
        other._decisions = {}
        return other

    def settings(self, name: str) -> dict[str, Any]:
        """Return the part of a job's key that is known before any job runs: its parameters, code and external files."""
        job = self.job(name)
        return ledger.describe_settings(job, self.code_in_key(job.name), self.decide(name).state)

    def _parts(self, name: str) -> dict[str, str]:
        return self.decide(name).parts

    def _is_known(self, source: ledger.Input) -> bool:
        """Return whether the digest of an input is known before any job runs."""
        decisions = map(self.decide, source.names)
        return all(decision.result is not None or source.part in decision.parts for decision in decisions)

    def expected(self, name: str, earlier: dict[str, Any]) -> dict[str, Any]:
        """Describe a job before its inputs exist. Those that may turn out unchanged are taken from ``earlier``."""
        job = self.job(name)
        known = replace(job, inputs=tuple(filter(self._is_known, job.inputs)))
        description = describe(known, self.code_in_key(name), State(description=earlier), self._parts)
        for source in set(job.inputs) - set(known.inputs):
            is_new = source.part == ledger.LINEAGE and any(self.decide(shard).reason for shard in source.names)
            description["inputs"][source.label] = "new" if is_new else earlier["inputs"].get(source.label)
        return description

    def _decide(self, job: Job) -> Decision:
        state = read_state(self.layout, job.name)
        code = self.code_in_key(job.name)
        if not all(self._is_known(source) for source in job.inputs):
            # If the inputs turn out to be unchanged, the job will start, find its result up to date, and exit.
            if not state.description or job.stage in ("evaluate", "retrieve", "features"):
                return Decision("run", state)
            new_description = state.description | {"parameters": job.parameters, "code": code}
            return Decision("run", state, reason=describe_changes(state.description, new_description))
        description = describe(job, code, state, self._parts)
        is_manifest = job.stage == "manifest" and bool(state.description)
        has_same_data = is_manifest and _without_locations(description) == _without_locations(state.description)
        if has_same_data and self.ignores_moves:
            description = state.description
        result = state.results.get(digest(description))
        if result is None:
            reason = describe_changes(state.description, description) if state.description else ""
            if reason and has_same_data:
                reason = "the data has only moved, which by itself retrains nothing"
            return Decision("run", state, description, reason=reason)

        decision = Decision("done", state, description, result)
        path = self.layout.root / job.name
        if _is_complete(path, result):
            if state.description == description and self.layout.token(job.name, state.token).is_file():
                return decision
            if job.stage not in ledger.UNVERSIONED:
                return replace(decision, action="restore")
        elif ledger.is_stored(path, result["digest"]):
            return replace(decision, action="restore", reason=RESTORED)
        elif job.is_shard:
            if path.exists() and ledger.current_digest(path) is None:
                return replace(decision, action="run", reason="corrupt")
            return replace(decision, action="lazy")
        return replace(decision, action="run", result=None, reason="missing or corrupt")

    def _keep_manifest(self, job: Job) -> Decision:
        """Take an existing manifest as up to date, whatever has happened to its videos and to the code that built it.

        Its job has to run only if the ledger has lost it, or in order to copy it from the shared store.

        Raises:
            UserError: If there is no complete manifest, or if the user has also asked for a different one.
        """
        path = self.layout.root / job.name
        key = f"datasets.{path.parent.name}.keep_manifest"
        remedy = f"To build a new manifest, which needs the videos, set {key} to false."
        folder = find_manifest(path.parent.name, self.layout, self.shared_store)
        if folder is None:
            raise UserError(
                f"{key}: there is no complete manifest to keep. Check `output`, restore the folder {path.parent}, or "
                f"set `shared_store` to an output folder that has it. {remedy}"
            )
        if self.is_forced(job.name):
            raise UserError(f"{key}: a kept manifest cannot be forced. Force only other rules. {remedy}")

        record = require_record(folder / SUMMARY)
        changes = _manifest_changes(record, self.plan, job)
        if changes:
            raise UserError(
                f"{key}: the kept manifest does not have these changes: {first_few(changes, MAX_CHANGES)}. Undo them, "
                f"or select its videos with a dataset that is a `subset_of` this one. {remedy}"
            )

        state = read_state(self.layout, job.name)
        result = state.results.get(digest(state.description))
        if folder != path.parent or result is None or result["parts"][ledger.CONTENT] != record["content"]:
            return Decision("run", state)
        has_token = self.layout.token(job.name, state.token).is_file()
        return Decision("done" if has_token else "restore", state, state.description, result)

    def token(self, name: str) -> str:
        """Return the token file to request from Snakemake. It exists only if the artifact is up to date."""
        decision = self.decide(name)
        if decision.action == "done" and name not in self._built:
            return str(self.layout.token(name, decision.state.token))
        if name not in self.scheduled or decision.is_restored:
            kind = "restore" if decision.is_restored else "run"
            if self.is_forced(name):
                kind = "force"
            self.scheduled[name] = self.layout.token(
                name, "+".join([f"{kind}-{self.invocation_id}", *self._same_flow(name)])
            )
        return str(self.scheduled[name])

    def _same_flow(self, name: str) -> list[str]:
        """Find the other requested motions that derive from this job's flow, so that one pass can compute all."""
        if self.job(name).stage != "extract_motion":
            return []
        motions = self.plan.configuration.motions
        path = Path(name)
        flow = motions[path.parent.name].flow
        siblings = []
        for motion, config in motions.items():
            sibling = str(path.parent.with_name(motion) / path.name)
            if sibling != name and sibling in self._wanted and flow is not None and config.flow == flow:
                siblings.append(motion)
        return siblings

    def of_rules(self, paths: Iterable[Path], rules: Iterable[str]) -> list[str]:
        """Return the artifacts that the given rules produce, among ``paths`` and their dependencies."""
        rules = set(rules)
        return [name for name in self.closure(map(self.jobs.name, paths)) if self.rule(name) in rules]

    def request(self, paths: Sequence[Path]) -> list[str]:
        """Return the tokens that bring the given files and all their dependencies up to date."""
        names = [self.jobs.name(path) for path in paths]
        if self.flags.until:
            # Request these artifacts explicitly, because a finished training job does not request its deleted frames.
            last_artifacts = self.of_rules(paths, self.flags.until)
            # An unrecognized rule may be user-defined, in which case it needs the originally requested files.
            has_other_rules = self.flags.until != set(map(self.rule, last_artifacts))
            names = names + last_artifacts if has_other_rules else last_artifacts
        self.requested |= dict.fromkeys(names)
        self._wanted.update(names)
        # Readers come first, because a deleted shard that is needed again needs its own inputs too.
        for name in reversed(self.in_order(self.closure(names))):
            action = self.decide(name).action
            if action == "run" or (action == "lazy" and name in self._wanted):
                self._wanted.update([name], self.upstream(name))
        return [self.token(name) for name in dict.fromkeys([*names, *self._repairs(names)])]

    def request_downloads(self) -> list[str]:
        """Return tokens that run every download. Only the job can tell whether anything is left to fetch."""
        self.downloads = list(map(self.jobs.name, self.plan.downloads()))
        for name in self.downloads:
            self.scheduled[name] = self.layout.token(name, f"run-{self.invocation_id}")
        return [str(self.scheduled[name]) for name in self.downloads]

    def imported_weights(self, name: str) -> list[str]:
        """Return the imported weights that a job reads, as paths below the output root."""
        labels = [label for label in self.job(name).files if label.startswith(IMPORTED)]
        return [self.jobs.name(self.layout.start(label)) for label in labels]

    def planned_jobs(self) -> dict[str, str]:
        """Map each artifact that will be computed or restored to the name of its rule."""
        planned = {}
        for name in reversed(self.closure(self.requested)):
            decision = self.decide(name)
            if decision.action in ("run", "restore") or (decision.action == "lazy" and name in self._wanted):
                planned[name] = "restore" if decision.is_restored else self.rule(name)
        return planned

    def _repairs(self, names: Iterable[str]) -> list[str]:
        """Find upstream artifacts that must be restored or recreated even though no pending job requests them."""
        return [name for name in self.pending(names) if self.decide(name).parts]

    def pending(self, names: Iterable[str]) -> list[str]:
        """List the artifacts and dependencies that are not up to date. Deleted shards count only if requested."""
        names = list(names)
        lazy = [name for name in names if self.decide(name).action == "lazy"]
        return lazy + [name for name in self.closure(names) if self.decide(name).action in ("run", "restore")]

    def inputs(self, name: str, token: str) -> list[str]:
        """Return the inputs that Snakemake should see for a job."""
        if token.startswith("done-"):
            # List only finished inputs, so that recomputing a deleted shard for another job does not rerun this job.
            return [self.token(other) for other in self.upstream(name) if self.decide(other).action == "done"]
        job = self.job(name)
        files = []
        for label, path in job.files.items():
            if label.startswith("imported/"):
                files.append(path)
            elif job.stage != "manifest" and not Path(path).is_file():
                raise UserError(f"{label}: {path} does not exist.")
        names = list(self.upstream(name))
        if job.stage == "report":
            # A report shows frames and flow if they are on disk, so it waits for those that are being restored.
            names += self._repairs([name])
        return [*map(self.token, dict.fromkeys(names)), *files]

    def manifest_built(self, name: str) -> None:
        """Discard the decisions that depend on a manifest, so that they are made again from its new content."""
        if name not in self._built:
            self._built.add(name)
            for other in [other for other in self._decisions if other == name or name in self.manifests(other)]:
                del self._decisions[other]
                if other not in self.requested:
                    self._wanted.discard(other)
                if other != name:
                    self.scheduled.pop(other, None)

    def arguments(self, name: str, token: str, threads: int, log: str = "") -> list[str]:
        """Return the arguments of ``python -m pipeline_lib`` that run or restore a job.

        Args:
            name: The artifact's path below the output root.
            token: Name of the job's Snakemake output. ``restore-…`` restores a stored result instead of computing it.
            threads: Number of threads that the job may use.
            log: The file that receives the job's output, if any.
        """
        head = ["job", str(self.layout.root), token]
        store = self.plan.configuration.shared_store
        if token.startswith("restore-"):
            decision = self.decide(name)
            fields = {"name": name, "description": decision.description, "log": log}
            return [*head, json.dumps(fields | {"shared_store": store if decision.is_shared else None})]

        job, words, _ = self.build(name)
        words = [str(threads) if word == THREADS else word for word in words]
        # A later target may have asked for another motion of the same flow after the token was named.
        motions = dict.fromkeys([*token.split("+")[1:], *self._same_flow(name)])
        if motions:
            _, dataset, frame_format, *_ = name.split("/")
            specs = [self.plan.motion(dataset, frame_format, motion) for motion in motions]
            words += ["--also", json.dumps([other.model_dump(mode="json") for other in specs])]
        return [*head, json.dumps(asdict(job) | {"log": log, "shared_store": store}), *words]

    def download_arguments(self, download: str, log: str = "") -> list[str]:
        """Return the arguments of ``python -m pipeline_lib`` that run an entry of ``downloads``."""
        summary = self.layout.download_summary(download)
        spec = self.plan.download(download).model_dump_json()
        return self._unrecorded_arguments(summary, log, ["download", "--spec", spec])

    def import_arguments(self, source: str, output: Path, log: str) -> list[str]:
        """Return the arguments of ``python -m pipeline_lib`` that download and convert pretrained weights."""
        command = ["import-weights", "--source", source, "--root", str(self.layout.root)]
        checkpoint = self.plan.checkpoint_file(source)
        if checkpoint is not None:
            file, model = checkpoint
            command += ["--file", str(file), "--model", model.name, "--options", json.dumps(model.options)]
        return self._unrecorded_arguments(output, log, command)

    def _unrecorded_arguments(self, output: Path, log: str, command: Sequence[str]) -> list[str]:
        """Return the arguments of a job that reports its status, but has no cache key."""
        fields = json.dumps({"name": self.jobs.name(output), "log": log})
        return ["job", str(self.layout.root), f"run-{self.invocation_id}", fields, *command, "--output", str(output)]

    def latest_checkpoint(self, name: str) -> Path | None:
        """Return the latest checkpoint of a training. Return None if it has none, and for all other jobs."""
        if self.job(name).stage != "train":
            return None
        return max((self.layout.root / name).with_name("checkpoints").glob("step_*.pt"), default=None)

    def switch_warning(self, name: str) -> str:
        """Warn if a change of ``use_released`` is about to displace a trained model. Otherwise, return ""."""
        if self.job(name).stage != "train" or self.decide(name).action == "done":
            return ""
        weights = self.layout.root / name
        record = read_record(weights) or {}
        switch = self._describe_switch(name, record)
        # Weights without training steps are only a copy of the authors' checkpoint.
        if not switch or record["parameters"].get("recipe", {}).get("steps") == 0:
            return ""
        return (
            f"warning: {switch}, so a run sets the trained model in {weights.parent} aside. The model is kept, and "
            f"{earlier_setting(record)} brings it back without any training."
        )

    def training_warnings(self, names: Iterable[str]) -> list[str]:
        """Say which trained models and checkpoints among these artifacts are displaced or resumed from, and why."""
        warnings = []
        for name in names:
            warnings += [self.switch_warning(name), self.checkpoint_warning(name)]
        return list(filter(None, warnings))

    def checkpoint_warning(self, name: str) -> str:
        """Say if a training has an entry in ``resume``, or may not resume from its own checkpoint. Else return ""."""
        decision = self.decide(name)
        resume = self.job(name).parameters.get("resume")
        if resume is not None:
            verb = "will be" if decision.action == "run" else "was"
            step = f"step {resume['step']}" if resume["sha256"] else "a checkpoint"
            return f"note: {Path(name).parent} {verb} resumed from {step}, as its entry in `resume` says."
        checkpoint = self.latest_checkpoint(name) if decision.action == "run" else None
        if checkpoint is None:
            return ""

        started = ledger.checkpoint_job(checkpoint)
        changes = started and describe_changes(started, self.expected(name, started))
        if changes:
            changes = self._describe_switch(name, read_provenance(checkpoint)) or changes
            return f"warning: {checkpoint} will be set aside ({changes}). To resume from it, undo the change."
        if not started or decision.description is None:
            return f"note: {checkpoint} will be set aside if the inputs or the settings of its training have changed."
        return ""

    def explain(self) -> str:
        """Explain why results are out of date and checkpoints are set aside, omitting reasons already given."""
        names = self.closure(self.requested)[::-1]
        messages = [warning for warning in self.training_warnings(names) if warning not in self._explained]
        self._explained.update(messages)

        lines = []
        for name in names:
            reason = self.decide(name).reason
            is_shard = name.startswith(("frames/", "motion/", "proposals/"))
            line = f"{name.rpartition('/')[0] if is_shard else name}: {reason}"
            if reason and line not in self._explained:
                self._explained.add(line)
                lines.append(line)

        if lines:
            title = "These results are out of date. Later results are recomputed only if their inputs change:"
            messages.insert(0, f"{title}\n  " + first_few(lines, _MAX_LINES, "\n  "))
        return "\n".join(messages)

    def outdated(self) -> list[str]:
        """Check the requested artifacts again after an invocation, and return the ones that are still out of date."""
        self.flags = Flags()
        self._decisions.clear()
        return self.pending(self.requested)
