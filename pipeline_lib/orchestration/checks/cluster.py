"""Work out what the planned jobs will request from a cluster, and check that they get it."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from pipeline_lib.config.errors import combine_errors
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.runtime.profiles import JobRequest
from pipeline_lib.orchestration.runtime.slurm import NodeType, node_types
from pipeline_lib.planning.placement import Placement
from pipeline_lib.utils.errors import counted, first_few, listing
from pipeline_lib.utils.text import text_table

_LIMITS = {
    "gpus": ("GPUs per node", "`max_gres`"),
    "cores": ("cores per node", "`threads_per_gpu` or `set-threads`"),
    "memory_mb": ("MB of memory", "`mem_mb`"),
    "minutes": ("minutes", "`runtime`"),
}
"""The unit and the profile's setting for each field that a ``JobRequest`` shares with a ``NodeType``."""


class _Need(NamedTuple):
    """What a job needs before any limit applies. ``placement`` is None if it uses no GPU."""

    rule: str
    placement: Placement | None
    threads: int


def check_requests(reruns: Reruns, log: Callable[[str], None]) -> None:
    """Raise ``UserError`` if jobs would request the wrong resources, and warn if SLURM is unlikely to grant them."""
    needs = list(_needs(reruns))
    problems = list(_problems(reruns, needs))
    if problems:
        raise combine_errors(problems)
    for warning in _partition_warnings(reruns, needs):
        log(f"warning: {warning}")


def describe_requests(reruns: Reruns) -> str:
    """Format a table of what the planned jobs request at their first attempt, followed by their problems."""
    needs = _needs(reruns)
    if not needs:
        return ""
    rows = []
    for need, num_jobs in needs.items():
        request = _request(reruns, need, attempt=1)
        cells = (num_jobs, request.nodes, request.gpus, request.cores, request.memory_mb, request.minutes)
        rows.append([need.rule, request.partition or "default", *map(str, cells)])
    header = ("rule", "partition", "jobs", "nodes", "GPUs", "cores", "memory (MB)", "runtime (min)")
    table = text_table(header, rows, left=(0, 1))

    warnings = [*_problems(reruns, list(needs)), *_partition_warnings(reruns, list(needs))]
    return "\n\n".join([f"Each job requests these resources per node:\n{table}", *map("warning: {}".format, warnings)])


def _needs(reruns: Reruns) -> Counter[_Need]:
    """Count the planned cluster jobs that have each need, in the order of the stages. See also rules/resources.smk."""
    resources = reruns.flags.resources
    hardware = reruns.plan.configuration.hardware
    planned = reruns.planned_jobs()
    omitted = reruns.omitted()

    needs: Counter[_Need] = Counter()
    for name in reruns.in_order(planned):
        rule = planned[name]
        if rule == "restore" or name in omitted:
            continue
        placement: Placement | None = Placement(1, 1)
        threads = 1
        if reruns.job(name).stage == "train":
            placement = resources.limit(rule).place(reruns.jobs.replicate(reruns.jobs.wildcards(name)).recipe)
            gpu_threads = 0 if hardware.device == "cpu" else resources.threads(rule, placement)
            threads = gpu_threads or hardware.num_threads
        needs[_Need(rule, None if hardware.device == "cpu" else placement, resources.cores(rule, threads))] += 1
    return needs


def _request(reruns: Reruns, need: _Need, attempt: int) -> JobRequest:
    threads = min(need.threads, reruns.flags.cores or need.threads)
    return reruns.flags.resources.evaluate(need.rule, need.placement, threads, attempt)


def _problems(reruns: Reruns, needs: Sequence[_Need]) -> Iterator[str]:
    """Yield a message for each option that would make jobs request something other than what they need."""
    flags = reruns.flags
    for option, settings in flags.replaced_settings.items():
        names = first_few((setting.partition("=")[0] for setting in settings), 4, ", ")
        yield (
            f"{option} replaces that whole section of the profile, so the jobs would lose {names}. Put your values "
            "into the profile, or start the run with `flowdistill run`, which adds them to those of the profile."
        )

    largest = max(needs, key=lambda need: need.threads, default=None)
    if largest and flags.cores and flags.cores < largest.threads:
        yield (
            f"On a cluster, --cores limits each job, so the rule {largest.rule} would get "
            f"{counted(flags.cores, 'core')} instead of {largest.threads}. Leave out --cores, or raise `cores` if the "
            "profile sets it. To limit the jobs on purpose, use --max-threads."
        )

    if reruns.plan.configuration.hardware.device == "cpu":
        rules = list(dict.fromkeys(need.rule for need in needs if _request(reruns, need, attempt=1).gpus))
        if rules:
            yield (
                f"hardware.device is cpu, but the profile reserves GPUs for {listing(rules)}. Remove their `gpu`, "
                '`gres` and `gpu_model`. With `max_gres: "gpu:COUNT"` or `"gpu:TYPE:COUNT"` instead, a job requests '
                "GPUs only if it uses them."
            )


def _partition_warnings(reruns: Reruns, needs: Sequence[_Need]) -> Iterator[str]:
    """Yield a message for each rule whose jobs exceed their partition, at once or when they are retried.

    These are not errors, because a QOS can lift a partition's limits, and a site can move jobs to another partition.
    """
    nodes = node_types() if reruns.flags.executor == "slurm" else []
    if not nodes:
        return

    rules_by_problem = defaultdict(list)
    for need in needs:
        problems: dict[str, str] = {}
        for attempt in range(1, reruns.flags.resources.retries + 2):
            subject = "A job" if attempt == 1 else f"Attempt {attempt} of a job"
            for resource, problem in _exceeded_limits(_request(reruns, need, attempt), nodes):
                problems.setdefault(resource, f"{subject} {problem}")
        for problem in problems.values():
            rules_by_problem[problem].append(need.rule)

    for problem, rules in rules_by_problem.items():
        yield f"{', '.join(dict.fromkeys(rules))}: {problem}"


def _exceeded_limits(request: JobRequest, all_nodes: Sequence[NodeType]) -> Iterator[tuple[str, str]]:
    """Yield each resource of a request that its partitions cannot provide, with the end of a sentence about it."""
    names = request.partition.split(",")
    nodes = [node for node in all_nodes if (node.partition in names if request.partition else node.is_default)]
    if not nodes and request.partition:
        known = first_few(dict.fromkeys(node.partition for node in all_nodes), 8, ", ")
        yield "partition", f"requests the partition {request.partition}, but the cluster has only {known}."
    if not nodes:
        return
    partition = request.partition or nodes[0].partition

    for resource, (unit, setting) in _LIMITS.items():
        amount = getattr(request, resource)
        if not isinstance(amount, int):
            continue
        most = max(getattr(node, resource) for node in nodes)
        if amount > most:
            problem = f"requests {amount} {unit}, but the partition {partition} allows {most}, so it will not start."
            yield resource, f"{problem} In the profile, lower {setting}, or set another `slurm_partition`."
        else:
            # One node has to provide all resources.
            nodes = [node for node in nodes if getattr(node, resource) >= amount]
