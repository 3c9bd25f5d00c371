"""Detect at plan time the errors that a job would otherwise raise hours or days into an invocation.

``config_references`` validates the configuration on its own. The checks here also need the machine, the manifests or
the models, and they cover only the jobs that are about to run.
"""

import json
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, partial
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from pipeline_lib.artifacts.checkpoint_files import locate_checkpoint, missing_checkpoint, read_header
from pipeline_lib.artifacts.fingerprint import PLUGIN_PREFIX
from pipeline_lib.artifacts.ledger import NEW_COPIES, earlier_jobs
from pipeline_lib.artifacts.manifest_summary import ManifestSummary, read_summary
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.distillations import PREFIX
from pipeline_lib.config.errors import combine_errors
from pipeline_lib.config.experiments import IMPORTED, Experiment
from pipeline_lib.config.motions import METHODS, PrecomputedParameters
from pipeline_lib.config.proposals import BoxFile, HubDetector, TorchvisionDetector
from pipeline_lib.config.stage_modules import training_modules
from pipeline_lib.datasets.schema import Finding
from pipeline_lib.download.summary import describe_failures
from pipeline_lib.manifest.findings import NO_CLASS, UNEVEN_SPLIT
from pipeline_lib.manifest.summarize import one_line, read_findings, with_details_command
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.orchestration.changes import describe_changes, differences, resume_conflict
from pipeline_lib.orchestration.checks.config_references import check_experiments
from pipeline_lib.orchestration.checks.deleted_videos import dropped_videos, unreadable_shards
from pipeline_lib.orchestration.checks.pretrained import (
    check_starts,
    fetch_named_weights,
    flow_warnings,
    unfetchable_weights,
)
from pipeline_lib.orchestration.estimate import dataset_size, remaining_cost
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.runtime.invocations import active_invocations, check_conflicts, workflow_record
from pipeline_lib.orchestration.runtime.profiles import GPU_RESOURCES
from pipeline_lib.planning.placement import GpuLimit, describe_shortage, max_gpus, min_gpus
from pipeline_lib.planning.replicate import Replicate
from pipeline_lib.utils.caches import local_disk_folder, python_environment
from pipeline_lib.utils.errors import UserError, counted, first_few, listing
from pipeline_lib.utils.gpu import gpu_status, usable_gpus
from pipeline_lib.utils.suggestions import suggest, suggested_folder
from pipeline_lib.video.content import read_shard_list
from pipeline_lib.video.flow_folders import check_recorded_flow

# The smallest clips in the papers are those of R(2+1)D: 8 frames of 112×112 pixels, cropped from 128×171.
_PAPER_CROP = 112
_PAPER_CLIP_PIXELS = 8 * _PAPER_CROP**2
_PAPER_SHORT_SIDE = 128
# R(2+1)D-18 trains on this many pixels in about 8 hours on two cores. Below it, the estimate is not worth its seconds.
_LONG_TRAINING_PIXELS = 1e9
_MAX_HOURS_ON_CPU = 48
_NO_GPU = "No usable GPU was found on this machine"
_FIND_GPU = "Check that `nvidia-smi` works, or submit the jobs to a cluster with --profile (docs/cluster.md)."
_USE_CPU = (
    "To run on the CPU anyway, pass --device cpu to flowdistill, or set `device: cpu` under `hardware` in your "
    "configuration."
)


class _NetworkJob(NamedTuple):
    """A pending job that runs a network. ``protocol`` is None for a training job."""

    replicate: Replicate
    stage: str
    protocol: str | None


class Preflight:
    """Check the pending jobs of an invocation. Call ``check`` again whenever a manifest has been built.

    Args:
        reruns: The requested artifacts and Snakemake's options.
        log: Prints a warning for the user.
    """

    def __init__(self, reruns: Reruns, log: Callable[[str], None]) -> None:
        self.reruns = reruns
        self.config = reruns.plan.configuration
        self.layout = reruns.layout
        self.has_run = False
        self._log = log
        self._warnings: set[str] = set()
        self._checked_models: list[dict[str, Any]] = []
        self._check_boxes_once = cache(self._check_boxes)
        self._dropped_videos = cache(partial(dropped_videos, reruns))

    def check(self) -> None:
        """Raise one ``UserError`` that lists every problem that the pending jobs are known to have."""
        names = self._pending()
        self._check_videos(names)
        problems = [problem for run in self._trainings() for problem in checkpoint_problems(self.reruns, run)]
        if problems:
            raise combine_errors(problems)

        jobs = list(self._network_jobs(names))
        if self.reruns.flags.is_dry_run or not self.has_run:
            # A target that is given as a file has not been through these two checks yet.
            trainings = self._trainings()
            experiments = dict.fromkeys(replicate.experiment for replicate in trainings)
            check_experiments(self.config, self.reruns.plan.sources, experiments, compatibility=True)
            check_starts(trainings)
            for warning in flow_warnings(trainings):
                self._warn(warning)
            self._check_machine(names, jobs)
        self.has_run = True
        self._check_precomputed_flow(names)

        problems = [problem for job in jobs for problem in self._data_problems(job)]
        problems += self._model_problems(self._model_requests(names, jobs))
        if problems:
            raise combine_errors(problems)
        self._check_cpu_time()

    def record_lost_videos(self) -> None:
        """Remember the videos that the pending manifests are about to drop, or that the user has given them up."""
        for manifest in self._pending_manifests():
            self._dropped_videos(manifest).record(self.layout, manifest)

    def has_large_trainings(self) -> bool:
        """Return whether a pending training has clips of the papers' size."""
        return any(map(_has_large_clips, self._trainings()))

    def warn_about_missing_weights(self) -> None:
        """Warn about the initial weights that ``fetch_weights`` cannot download, and about missing checkpoints."""
        for problem in unfetchable_weights(self._trainings()):
            self._warn(problem)
        for job in self._network_jobs(self.reruns.closure(self.reruns.requested)):
            if job.stage == "train" and self.reruns.decide(self.reruns.jobs.name(job.replicate.weights)).result:
                for key, file in _missing_checkpoints(job.replicate).items():
                    self._warn(f"{key}: {file} does not exist. It is needed only to train {job.replicate} again.")

    def fetch_weights(self) -> None:
        """Download pretrained weights before the first job, because compute nodes are often offline."""
        problems = unfetchable_weights(self._trainings())
        if problems:
            raise combine_errors(problems)
        fetch_named_weights(self.config, self.reruns.scheduled)

    def warn_about_data(self) -> None:
        """Print the warnings of the requested datasets and of their downloads, and say what the shared store lacks."""
        names = self.reruns.closure(self.reruns.requested)
        for name in names:
            if not name.startswith("manifests/"):
                continue
            folder = (self.layout.root / name).parent
            for download in self.reruns.plan.downloads_of(folder.name):
                failures = describe_failures(download, self.layout.download_summary(download))
                if failures:
                    self._warn(failures)
            if self.reruns.decide(name).action != "done":
                continue
            options = self._options_in_use(folder.name, names)
            for finding in read_findings(folder):
                # The parent of a subset is among the requested datasets too.
                if finding.given(options).level == "warning" and not finding.is_inherited:
                    self._warn(one_line(f"{folder.name}: {with_details_command(finding, folder).message}"))

        for name in names:
            copies = (self.reruns.decide(name).result or {}).get(NEW_COPIES)
            if copies:
                count = counted(len(copies), "video")
                self._warn(f"{name} was extracted from new copies of {count}: {first_few(copies, 3)}.")

        for shards, reason in self.reruns.unshared_reasons().items():
            self._warn(f"{shards} will be computed instead of linked from {self.config.shared_store}: {reason}.")

    def _options_in_use(self, dataset: str, names: Sequence[str]) -> set[str]:
        """Return the options that a finding could recommend, and that all of these jobs on a dataset already set."""
        formats = {name.split("/")[2] for name in names if name.startswith(f"frames/{dataset}/")}
        keys = [{key for key, value in self.config.frame_formats[name] if value} for name in formats]
        options = set.intersection(*keys) if keys else set()

        datasets = self.config.datasets
        experiments = [job.replicate.trained for job in self._network_jobs(names)]
        # A request for only the manifest or the frames prepares for any experiment on the dataset.
        experiments = experiments or [
            entry for entry in self.config.experiments.values() if isinstance(entry, Experiment)
        ]
        users = [entry for entry in experiments if dataset in (entry.dataset, datasets[entry.dataset].subset_of)]
        # Pretraining and the first phase of a distillation have no task, and read no labels.
        tasks = {entry.objective.task for entry in users} - {None}
        return options | {"multi_label"} if tasks == {"multi_label"} else options

    def _warn(self, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            self._log(f"warning: {message}")

    def _refuse_to_start(self, message: str) -> None:
        """Raise ``UserError``, but only warn in a dry run, which may be planning for another machine or for later."""
        if not self.reruns.flags.is_dry_run:
            raise UserError(message)
        self._warn(message)

    def _pending(self) -> list[str]:
        """List the artifacts that have to be computed."""
        return [name for name, rule in self.reruns.planned_jobs().items() if rule != "restore"]

    def _pending_manifests(self) -> list[str]:
        return [name for name in self._pending() if self.reruns.job(name).stage == "manifest"]

    def _check_videos(self, names: Sequence[str]) -> None:
        """Report the videos that have disappeared or changed, and refuse to go on without too many of them."""
        for dropped in map(self._dropped_videos, self._pending_manifests()):
            if dropped.needs_confirmation:
                self._refuse_to_start(dropped.message)
            elif dropped.message:
                self._warn(dropped.message)
        problem = unreadable_shards(self.reruns, names)
        if problem:
            self._refuse_to_start(problem)

    def _trainings(self) -> list[Replicate]:
        return [job.replicate for job in self._network_jobs(self._pending()) if job.protocol is None]

    def _network_jobs(self, names: Sequence[str]) -> Iterator[_NetworkJob]:
        for name in names:
            folder, *parts = name.split("/")
            stage = self.reruns.job(name).stage
            if stage in ("train", "evaluate", "retrieve", "features"):
                replicate = self.reruns.plan.replicate(parts[0], *parts[1].split("-"))
                yield _NetworkJob(replicate, stage, parts[2] if folder == "evaluations" else None)

    # The machine

    def _check_machine(self, names: Sequence[str], jobs: Sequence[_NetworkJob]) -> None:
        others = active_invocations(self.layout)
        try:
            if others:
                check_conflicts(workflow_record(self.reruns), others)
        except UserError as error:
            self._refuse_to_start(str(error))

        trainings = [job.replicate for job in jobs if job.protocol is None and job.replicate.recipe.steps != 0]
        if trainings and self.config.hardware.device != "cpu":
            self._check_placements(trainings)
        if not self.reruns.flags.is_local:
            return

        hardware = self.config.hardware
        try:
            if trainings and hardware.local_disk:
                local_disk_folder(hardware.local_disk)
        except UserError as error:
            self._refuse_to_start(str(error))
        if hardware.device != "cpu":
            self._check_gpus(names, jobs)

    def _check_placements(self, trainings: Sequence[Replicate]) -> None:
        """Raise ``UserError`` if a training would have GPUs without clips, or too few GPUs for its batch."""
        flags = self.reruns.flags
        hardware = self.config.hardware
        local_limit = GpuLimit.of_machine(len(usable_gpus()), hardware) if flags.is_local else None
        for replicate in trainings:
            recipe = replicate.recipe
            rule = replicate.trained.stage
            limit = local_limit or flags.resources.limit(rule)
            if not limit.gpus_per_node:
                continue

            num_gpus = limit.place(recipe).gpus
            key = f"experiments.{replicate.experiment}"
            if num_gpus > max_gpus(recipe):
                fixed = listing(f"`{name}`" for name in GPU_RESOURCES if name in flags.resources.of(rule))
                raise UserError(
                    f"{key}: its batches can be divided among at most {counted(max_gpus(recipe), 'GPU')}, but the "
                    f"rule {rule} requests {num_gpus}. In the profile's `set-resources`, remove the rule's "
                    f"{fixed}, and set "
                    f'`max_gres: "gpu:{limit.gpus_per_node}"` and `max_nodes: {limit.nodes}`. Each job then requests '
                    "only what it can use."
                )

            is_users_choice = hardware.gpus_per_training if flags.is_local else limit.fixes_gpus
            if num_gpus < min_gpus(recipe) and not is_users_choice:
                setting = "hardware.gpus_per_training" if flags.is_local else f"`gpu` of the profile's rule {rule}"
                raise UserError(
                    f"{key}: {describe_shortage(recipe, num_gpus)} To try it anyway, set {setting} to {num_gpus}."
                )

    def _check_gpus(self, names: Sequence[str], jobs: Sequence[_NetworkJob]) -> None:
        """Raise ``UserError`` if jobs would fail on the GPU, or if paper-scale jobs would leave it unused."""
        large_jobs = [job.replicate.experiment for job in jobs if _has_large_clips(job.replicate)]
        flow_jobs = [name for name in names if self.reruns.rule(name) in ("extract_motion", "extract_motion_later")]
        for name in flow_jobs:
            if self.config.frame_formats[name.split("/")[2]].short_side >= _PAPER_SHORT_SIDE:
                large_jobs.append(name.rpartition("/")[0])
        requires_gpu = self.config.hardware.device == "cuda" and bool(jobs or flow_jobs)

        problem = gpu_status().problem
        if problem and (large_jobs or requires_gpu):
            self._refuse_to_start(f"{problem}. {_USE_CPU}")
        elif problem:
            self._warn(f"{problem}. Until then, jobs run on the CPU.")
        elif usable_gpus():
            self._check_triton(flow_jobs)
        elif requires_gpu:
            self._refuse_to_start(f"{_NO_GPU}, and hardware.device is cuda. {_FIND_GPU} {_USE_CPU}")

    def _check_triton(self, flow_jobs: Sequence[str]) -> None:
        """Check that Triton can start, if one of these GPU jobs computes TV-L1."""
        motions = [self.config.motions[name.split("/")[3]] for name in flow_jobs]
        if any(METHODS["tvl1"] in motion.methods for motion in motions) and not self.reruns.flags.is_dry_run:
            for problem in self._model_problems([{"key": "hardware.device"}]):
                raise UserError(problem)

    def _check_cpu_time(self) -> None:
        """Refuse to train on the CPU for days, unless the user has asked for the CPU."""
        flags = self.reruns.flags
        if not flags.is_local or self.config.hardware.device != "auto" or usable_gpus():
            return
        if sum(map(self._training_pixels, self._trainings())) < _LONG_TRAINING_PIXELS:
            return
        if flags.is_dry_run:
            # Counting the videos and the MACs would double the time of a dry run.
            if self.has_large_trainings():
                self._warn(f"{_NO_GPU}, and these models may be too large to train on a CPU. {_FIND_GPU} {_USE_CPU}")
            return

        try:
            cost = remaining_cost(self.reruns)
        except (UserError, RuntimeError) as error:
            self._warn(f"{_NO_GPU}, and the time on the CPU could not be estimated ({error}).")
            return
        if fmean(cost.hours) > _MAX_HOURS_ON_CPU:
            raise UserError(f"{_NO_GPU}, and the jobs would take {cost.duration} on its CPU. {_FIND_GPU} {_USE_CPU}")

    def _training_pixels(self, replicate: Replicate) -> float:
        dataset = self.config.datasets[replicate.dataset]
        if dataset.format_entry.is_custom and replicate.recipe.epochs is not None:
            num_videos = max(1, dataset_size(self.reruns.plan, replicate.dataset).train)
        else:
            # Parsing a published list takes seconds, and the number of shards is close to the square root of its size.
            num_videos = dataset.shards**2
        recipe = replicate.recipe.in_steps(num_videos)
        return recipe.num_steps * recipe.global_batch_size * _clip_pixels(replicate)

    # The data

    def _summary(self, dataset: str) -> ManifestSummary | None:
        """Read a dataset's manifest summary, or return None if the manifest has yet to be built."""
        path = self.layout.summary(dataset)
        return read_summary(path) if self.reruns.decide(self.reruns.jobs.name(path)).action == "done" else None

    def _check_precomputed_flow(self, names: Sequence[str]) -> None:
        """Compare precomputed motions with the record of one video per shard. The jobs check all of them."""
        for name in names:
            if not (name.startswith("motion/") and name.endswith(".h5")):
                continue
            _, dataset, _, motion, file = name.split("/")
            kind = self.config.motions[motion]
            parameters = kind.parsed_parameters
            if isinstance(parameters, PrecomputedParameters) and self._summary(dataset) is not None:
                for video in read_shard_list(self.layout.shard_list(dataset, Path(file).stem))[:1]:
                    check_recorded_flow(Path(video["path"]), kind.frame_offset, parameters.written_bound, motion)

    def _data_problems(self, job: _NetworkJob) -> Iterator[str]:
        replicate = job.replicate
        dataset = self.config.datasets[replicate.dataset]
        dataset_key = f"datasets.{dataset.subset_of or replicate.dataset}"
        if replicate.objective.needs_keyframes and dataset.probe == "none" and not dataset.fps:
            self._refuse_to_start(f"{dataset_key}.probe: detection needs the videos' frame rates. Set it to `headers`.")
        summary = self._summary(replicate.dataset)
        if summary is None:
            return

        findings = {finding["check"]: finding for finding in summary.findings}
        if UNEVEN_SPLIT in findings and job.protocol and self.config.protocols[job.protocol].subset == "validation":
            yield f"{dataset_key}: {Finding(**findings[UNEVEN_SPLIT]).message}"

        for subsets in self._needed_subsets(job):
            usable = [split for split in replicate.trained.splits if _num_videos(summary, split, subsets)]
            if replicate.split not in usable:
                # The message is the same for all experiments and splits, so that it is shown only once.
                empty = ", ".join(str(split) for split in replicate.trained.splits if split not in usable)
                alternative = _split_remedy(dataset, dataset_key)
                yield (
                    f"{replicate.dataset} has no usable video in the {subsets[0]} subset of split {empty}. "
                    f"Add such videos to the annotations and folders of {dataset_key}{alternative}. "
                    f"`{suggest('data', 'check', self.layout.manifest_folder(replicate.dataset), with_config=False)}` "
                    "lists what is missing."
                )
                return

        if NO_CLASS in findings and replicate.objective.task == "classification":
            is_distilled = replicate.experiment.startswith(f"{PREFIX}{replicate.dataset}_")
            owner = f"distillations.{replicate.dataset}" if is_distilled else f"experiments.{replicate.experiment}"
            yield (
                f"{replicate.dataset} has videos that show none of the classes (the label `-`), which a softmax cannot "
                f"predict. Set {owner}.objective.multi_label to true, or give those videos "
                "a class of their own."
            )
        elif len(summary.classes) == 1 and replicate.objective.task == "classification" and replicate.recipe.steps != 0:
            yield (
                f"{replicate.dataset} has only the class `{summary.classes[0]}`, so the cross-entropy would always "
                f"be 0. Add videos of another class, or check the keys `filter` and `classes` of {dataset_key}."
            )

        if replicate.objective.needs_keyframes:
            boxes = replicate.objective.learned_boxes if job.protocol is None else self.config.protocols[job.protocol]
            subset = "train" if job.protocol is None else self.config.protocols[job.protocol].subset
            self._check_boxes_once(replicate.dataset, replicate.split, subset, boxes.proposals, boxes.min_score)

        if job.protocol is None:
            yield from self._class_problems(replicate, summary.classes)
        elif replicate.objective.needs_keyframes:
            unknown = sorted(set(self.config.protocols[job.protocol].eval_classes or ()) - set(summary.classes))
            if unknown:
                yield (
                    f"protocols.{job.protocol}.eval_classes: {replicate.dataset} does not have the classes "
                    f"{first_few(unknown)}. Remove them, or set the key to null to evaluate all classes."
                )

    def _check_boxes(self, dataset: str, split: int, subset: str, proposals: str | None, min_score: float) -> None:
        """Raise ``UserError`` if a subset has no annotated boxes, or if a proposals file has none for its videos."""
        videos = read_table(self.layout.manifest(dataset), ["id", f"subset_{split}"]).to_pylist()
        ids = {video["id"] for video in videos if video[f"subset_{split}"] == subset}
        scope = f"the {subset} subset of split {split}"
        if subset == "train" and ids.isdisjoint(read_table(self.layout.boxes(dataset), ["id"])["id"].to_pylist()):
            raise UserError(f"datasets.{dataset}: no usable video in {scope} has a box. Add videos that have boxes.")

        source = self.config.proposals.get(proposals or "")
        # A missing file is reported together with the other inputs of its job.
        if not isinstance(source, BoxFile) or not Path(source.path).expanduser().is_file():
            return
        from pipeline_lib.tasks.detection.box_files import read_boxes

        rows = read_table(self.layout.keyframes(dataset), ["id", "time"]).to_pylist()
        keyframes = {(row["id"], row["time"]) for row in rows if row["id"] in ids}
        min_score = max(min_score, source.min_score)
        boxes = read_boxes(Path(source.path).expanduser(), ids)
        if keyframes and not any(box.score >= min_score and (box.id, box.time) in keyframes for box in boxes):
            video, time = min(keyframes)
            raise UserError(
                f"proposals.{proposals}: {source.path} has no box for {scope} of {dataset} with a score of at least "
                f"{min_score:g}. Add the boxes of these videos, and name each keyframe as the annotations do, for "
                f"example `{video},{time:g}`."
            )

    def _needed_subsets(self, job: _NetworkJob) -> Iterator[Sequence[str]]:
        """Yield each group of subsets in which a job needs at least one video."""
        if job.protocol is None:
            yield job.replicate.training.subsets
            if job.replicate.recipe.val_every:
                yield ["validation"]
            return
        yield [self.config.protocols[job.protocol].subset]
        if job.stage == "retrieve":
            yield ["train"]

    def _class_problems(self, replicate: Replicate, classes: Sequence[str]) -> Iterator[str]:
        """Check that a teacher, or a model that is evaluated without training, predicts the dataset's classes."""
        if replicate.recipe.steps == 0:
            key = "init_from"
            name = replicate.start_in_words
            known = self._predicted_classes(replicate)
            remedy = "fine-tune the model with a recipe that has steps"
        elif replicate.teacher is not None and replicate.objective.distills_logits:
            key = "teacher"
            name = replicate.teacher.experiment
            known = self._predicted_classes(replicate.teacher)
            hint = replicate.objective.feature_distillation_hint
            remedy = f"train a teacher on {replicate.dataset}. To distill only features, {hint}"
        else:
            return
        if known is None or set(classes) <= set(known):
            return

        # This imports torch, which most plans do not need.
        from pipeline_lib.models.initialize import match_classes

        matches = match_classes(classes, known)
        unknown = [label for label in classes if label not in matches]
        if unknown:
            yield (
                f"experiments.{replicate.experiment}.{key}: {name} does not predict these classes "
                f"of {replicate.dataset}: {first_few(unknown)}. Its own classes include {first_few(known)}. "
                "Use those names in your annotations (for numbered classes, list the names in annotations.labels), "
                f"or {remedy}."
            )

    def _predicted_classes(self, replicate: Replicate) -> Sequence[str] | None:
        """Return the classes that a replicate's model will predict, or None if they are not known yet."""
        if replicate.recipe.steps != 0:
            summary = self._summary(replicate.dataset)
            return summary.classes if summary else None
        if replicate.init_from is not None:
            return self._predicted_classes(replicate.init_from)

        path = self.layout.start(replicate.first_weights)
        if path.is_file():
            return list(read_metadata(path).get("config", {}).get("classes") or ()) or None
        source = SOURCES.get(replicate.first_weights.removeprefix(IMPORTED))
        if source is None or source.torchvision is None:
            return None
        from pipeline_lib.models.pretrained.importer import classes

        return classes(source)

    # The models

    def _model_requests(self, names: Sequence[str], jobs: Sequence[_NetworkJob]) -> Iterator[dict[str, Any]]:
        """Yield a ``model_dry_run`` request for each model that cannot be validated from the configuration alone."""
        for replicate in {job.replicate.experiment: job.replicate for job in jobs}.values():
            spec = replicate.training
            models = [spec.model, spec.teacher.model] if spec.teacher else [spec.model]
            has_plugins = any(module.startswith(PLUGIN_PREFIX) for module in training_modules(spec))
            needs_shapes = "none" in (getattr(spec.objective, "adapter", ""), getattr(spec.objective, "decoder", ""))
            if has_plugins or needs_shapes or any(model.name == "hub" for model in models):
                protocols = filter(None, [*replicate.trained.protocols, replicate.trained.retrieval])
                summary = self._summary(replicate.dataset)
                num_classes = len(summary.classes) if summary else None
                yield {
                    "key": f"experiments.{replicate.experiment}",
                    "spec": spec.model_dump_json(),
                    "protocols": {name: replicate.protocol(name).model_dump_json() for name in protocols},
                    # Only plug-ins can depend on the number of classes. For other models, a constant avoids repeating
                    # the check once the manifest has been built.
                    "num_classes": num_classes if has_plugins else 2,
                }

        checkpoints: dict[str, dict[str, Any]] = {}
        for replicate in self._trainings():
            for start in replicate.imported_starts:
                if start.file is not None and not self.layout.start(start.name).is_file():
                    model = replicate.named_model.model_dump_json()
                    request: dict[str, Any] = {"key": start.key, "file": str(start.file), "spec": model, "motions": {}}
                    motions = checkpoints.setdefault(start.name, request)["motions"]
                    motion_kind = replicate.training.motion_kind
                    if start.modality == "flow" and motion_kind is not None:
                        motions[replicate.experiment] = motion_kind.model_dump_json()
        yield from checkpoints.values()

        for folder in dict.fromkeys(name.rpartition("/")[0] for name in names):
            match folder.split("/"):
                case ["motion", dataset, frames, name] if self.config.motions[name].parsed_parameters.weights_file:
                    motion = self.reruns.plan.motion(dataset, frames, name)
                    yield {"key": f"motions.{name}", "spec": motion.model_dump_json()}
                case ["proposals", dataset, frames, name]:
                    detector = self.config.proposals[name]
                    has_own_weights = isinstance(detector, TorchvisionDetector) and detector.weights_file
                    if has_own_weights or isinstance(detector, HubDetector):
                        proposals = self.reruns.plan.proposals(dataset, frames, name)
                        yield {"key": f"proposals.{name}", "spec": proposals.model_dump_json()}

    def _model_problems(self, requests: Iterable[dict[str, Any]]) -> list[str]:
        """Run ``model_dry_run`` in a subprocess, so that Snakemake does not hold the models in memory for days."""
        requests = [request for request in requests if request not in self._checked_models]
        if not requests:
            return []
        self._checked_models += requests

        variables = python_environment()
        if self.reruns.flags.is_dry_run:
            variables["HF_HUB_OFFLINE"] = "1"
        with tempfile.TemporaryDirectory() as folder:
            result = Path(folder, "problems.json")
            command = [sys.executable, "-m", "pipeline_lib.orchestration.checks.model_dry_run", str(result)]
            message = json.dumps({"plugins": self.config.plugins, "requests": requests})
            process = subprocess.run(command, input=message, env=variables, capture_output=True, text=True, check=False)
            if not result.is_file():
                # A login node may have too little memory, or lack a library that the jobs' environment has.
                reason = process.stderr.strip().rpartition("\n")[2] or f"exit status {process.returncode}"
                self._warn(f"The models could not be checked in advance on this machine ({reason}).")
                return []
            findings = json.loads(result.read_bytes())

        for warning in findings["warnings"]:
            self._warn(warning)
        return list(findings["errors"])


def _missing_checkpoints(replicate: Replicate) -> dict[str, Path]:
    """Find the files in a training's ``init_from`` and ``resume`` that do not exist, by their configuration keys."""
    files = {start.key: start.file for start in replicate.imported_starts}
    files[f"resume.{replicate}.path"] = replicate.resume_checkpoint
    return {key: file for key, file in files.items() if file is not None and not file.is_file()}


def checkpoint_problems(reruns: Reruns, replicate: Replicate) -> Iterator[str]:
    """Yield the reasons why a training that has to run cannot start from the checkpoints that it is given."""
    name = reruns.jobs.name(replicate.weights)
    conflict = resume_conflict(reruns.layout, reruns.job(name), partial(reruns.expected, name))
    if conflict:
        yield conflict

    # A job that finds its own checkpoint, or its result, does not need the one that it once started from.
    started = earlier_jobs(reruns.layout, name, include_deleted=False)
    if reruns.is_forced(name) or all(describe_changes(job, reruns.expected(name, job)) for job in started):
        for key, file in _missing_checkpoints(replicate).items():
            yield f"{key}: {missing_checkpoint(file)} {replicate} has to be trained, so restore it or remove this key."

    for run, resume in replicate.configuration.resume.items():
        path = locate_checkpoint(reruns.layout, Path(resume.path).expanduser())
        header = read_header(path)
        if not path.is_file() or str(replicate) not in (run, header.get("run")):
            continue
        if not header:
            yield f"resume.{run}: {resume.path} holds no training state. Use it as `init_from` instead."
        elif header["run"] != run:
            yield f"resume.{run}: {resume.path} belongs to {header['run']}. Another run can use it as `init_from`."
        elif changes := first_few(differences(header["structure"], replicate.training.structure)):
            yield (
                f"resume.{run}: a training cannot continue after these changes: {changes}. Undo them, or use the "
                "checkpoint as `init_from` instead."
            )


def _split_remedy(dataset: DatasetConfig, key: str) -> str:
    """Return a clause that names the setting which may have left a subset empty, or "" for an official split."""
    if not dataset.format_entry.is_custom:
        return ""
    if dataset.num_splits > 1:
        return f", or use fewer folds with {'--folds' if suggested_folder() else f'{key}.num_splits'}"
    return f", or change {key}.validation_fraction, which is {dataset.validation_fraction:g}"


def _clip_pixels(replicate: Replicate) -> int:
    sampling = replicate.recipe.sampling
    return sampling.num_frames * sampling.crop**2


def _has_large_clips(replicate: Replicate) -> bool:
    return replicate.recipe.sampling.crop >= _PAPER_CROP and _clip_pixels(replicate) >= _PAPER_CLIP_PIXELS


def _num_videos(summary: ManifestSummary, split: int, subsets: Sequence[str]) -> int:
    counts = summary.subsets.get(f"subset_{split}", {})
    return sum(counts[subset]["accepted"] for subset in subsets if subset in counts)
