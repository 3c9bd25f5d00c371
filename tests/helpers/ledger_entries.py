"""Fill and query the ledger in process, without Snakemake."""

from pathlib import Path

from flowdistill.__main__ import main
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.reruns import Decision, Reruns


def decide(plan: Plan, path: Path) -> Decision:
    """Decide whether a file needs a job, as a new Snakemake process would."""
    reruns = Reruns(plan)
    return reruns.decide(reruns.jobs.name(path))


def run_jobs(plan: Plan, path: Path) -> None:
    """Run the job of a file after the jobs that it depends on. Each job records its result."""
    reruns, finished = Reruns(plan), set()

    def run(name: str) -> None:
        if name not in finished:
            for other in reruns.upstream(name):
                run(other)
            assert main(reruns.arguments(name, "run-test", 1)) == 0
            finished.add(name)

    run(reruns.jobs.name(path))


def scheduled(plan: Plan, *paths: Path) -> list[str]:
    """Return the artifacts that Snakemake would be told to make for these files."""
    reruns = Reruns(plan)
    queue, visited = reruns.request(paths), set()
    for token in map(Path, queue):
        if token not in visited and token.is_relative_to(plan.layout.root / ".jobs"):
            visited.add(token)
            queue += reruns.inputs(str(token.parent.relative_to(plan.layout.root / ".jobs")), token.name)
    return list(reruns.scheduled)
