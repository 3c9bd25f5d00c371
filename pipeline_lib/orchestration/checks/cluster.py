"""Work out what the planned jobs will request from a cluster, and check that they get it."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from pipeline_lib.config.errors import combine_errors
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.runtime.profiles import JobRequest
from pipeline_lib.planning.placement import Placement
from pipeline_lib.utils.errors import counted, first_few, listing
from pipeline_lib.utils.text import text_table


class _Need(NamedTuple):
    """What a job needs before any limit applies. ``placement`` is None if it uses no GPU."""

    rule: str
    placement: Placement | None
    threads: int


def check_requests(reruns: Reruns) -> None:
    """Raise ``UserError`` if jobs would request the wrong resources."""
    problems = list(_problems(reruns, list(_needs(reruns))))
    if problems:
        raise combine_errors(problems)


def describe_requests(reruns: Reruns) -> str:
    """Format a table of what the planned jobs request at their first attempt, followed by their problems."""
    needs = _needs(reruns)
    if not needs:
        return ""
    rows = []
    for need, num_jobs in needs.items():
        request = _request(reruns, need)
        cells = (num_jobs, request.nodes, request.gpus, request.cores, request.memory_mb, request.minutes)
        rows.append([need.rule, request.partition or "default", *map(str, cells)])
    header = ("rule", "partition", "jobs", "nodes", "GPUs", "cores", "memory (MB)", "runtime (min)")
    table = text_table(header, rows, left=(0, 1))

    warnings = _problems(reruns, list(needs))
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


def _request(reruns: Reruns, need: _Need) -> JobRequest:
    threads = min(need.threads, reruns.flags.cores or need.threads)
    return reruns.flags.resources.evaluate(need.rule, need.placement, threads)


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
        rules = list(dict.fromkeys(need.rule for need in needs if _request(reruns, need).gpus))
        if rules:
            yield (
                f"hardware.device is cpu, but the profile reserves GPUs for {listing(rules)}. Remove their `gpu`, "
                '`gres` and `gpu_model`. With `max_gres: "gpu:COUNT"` or `"gpu:TYPE:COUNT"` instead, a job requests '
                "GPUs only if it uses them."
            )
