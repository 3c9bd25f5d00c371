"""Fill and query the ledger in process, without Snakemake."""

from pathlib import Path

from flowdistill.__main__ import main
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.reruns import Decision, Reruns
from pipeline_lib.orchestration.runtime.flags import Flags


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


def update(plan: Plan, *paths: Path, flags: Flags | None = None) -> list[str]:
    """Run the jobs that Snakemake would run for these files, the manifests first, and return their names."""
    reruns = Reruns(plan, flags)
    started: list[str] = []

    def run(token: str) -> None:
        path = Path(token)
        if not path.is_relative_to(plan.layout.root / ".jobs") or path.name.startswith("done-"):
            return
        name = str(path.parent.relative_to(plan.layout.root / ".jobs"))
        if name not in started:
            for other in [] if path.name.startswith("restore-") else reruns.inputs(name, path.name):
                run(other)
            assert main(reruns.arguments(name, path.name, 1)) == 0, name
            started.append(name)

    for manifest in dict.fromkeys(name for path in paths for name in reruns.manifests(reruns.jobs.name(path))):
        if reruns.decide(manifest).action == "run":
            run(reruns.token(manifest))
            reruns.manifest_built(manifest)
    for token in reruns.request(paths):
        run(token)
    return started
