"""Measure how many of Cosmic Ray's mutants the fast tests kill, without the golden records.

    pip install -e '.[mutation]'
    python benchmarks/mutants.py FOLDER [--count 150] [--seed 0] [--seconds 15] [--only FILE ...]

The project is copied into FOLDER, and mutants are sampled uniformly over the places in its code that can be mutated.
Each mutant runs only the fastest of the tests that execute its statement, and subprocesses are not traced, so the
result is a lower bound. Read the survivors, because some of them change no behavior.

Each outcome is appended to FOLDER/outcomes.jsonl, and the same command resumes an interrupted run. Use a new folder
after you change the code, the tests, --seconds or --only.
"""

import argparse
import ast
import contextlib
import difflib
import gc
import importlib.util
import json
import multiprocessing
import os
import random
import re
import resource
import shutil
import signal
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

REPOSITORY = Path(__file__).resolve().parents[1]
SOURCES = (
    *(f"flowdistill/{name}" for name in ("fitting", "inference", "encoders")),
    "pipeline_lib/metrics",
    "pipeline_lib/objectives",
)
# The test modules of each folder below tests, as patterns without the prefix "test_".
TESTS = {
    "integration": "fit_loop refit",
    "unit/flowdistill/encoders": "*",
    "unit/flowdistill/fitting": "*",
    "unit/flowdistill/fitting/labels": "*",
    "unit/flowdistill/inference": "*",
    "unit/pipeline_lib": "plugins",
    "unit/pipeline_lib/metrics": "*",
    "unit/pipeline_lib/models": "flow_decoders motion_encoder motion_net",
    "unit/pipeline_lib/objectives": "*",
    "unit/pipeline_lib/tasks": "joint_detection metrics",
    "unit/pipeline_lib/training": "batch_splitting collapse flow_regression modist parity",
}
# Imported once, since each mutant would spend most of its time on them.
LIBRARIES = [
    *("pytest", "hypothesis.strategies", "torch", "torchvision", "timm", "numba", "onnxscript"),
    *("pandas", "pyarrow.parquet", "sklearn.linear_model", "sklearn.cluster", "sklearn.mixture", "scipy.signal"),
    *("matplotlib.figure", "cv2", "av", "h5py", "typer", "pydantic.main"),
]
# Nobody types a shift for a sum, and such mutants would flatter the tests: nearly all of them crash.
IMPLAUSIBLE = re.compile(r"_(LShift|RShift|BitXor|Pow|Mod)$|Operator_(?!Bit)\w+_Bit\w+$|Operator_(?!Is)\w+_Is(Not)?$")
# A mutant that reaches this limit is taken to loop forever.
MAX_CPU_SECONDS = 90
TIMEOUT_SECONDS = 300
PYTEST_OPTIONS = ("--quiet", "--tb=line", "--assert=plain", "--hypothesis-profile=mutants", "--basetemp=../pytest")

# These paths are relative to the copy of the project.
TRACE = Path("../trace.json")
OUTCOMES = Path("../outcomes.jsonl")
REPORT = Path("../report.json")
LOG = Path("../pytest.log")


class Mutant(NamedTuple):
    """One occurrence of a Cosmic Ray operator in a file."""

    path: Path
    line: int
    operator: str
    occurrence: int


def list_mutants(path: Path) -> list[list[Mutant]]:
    """List the mutants of each place in a file, outside type annotations."""
    from cosmic_ray.ast import ast_nodes, get_ast_from_path
    from cosmic_ray.plugins import get_operator, operator_names

    annotations = []
    for node in ast.walk(ast.parse(path.read_text())):
        if hint := getattr(node, "annotation", None) or getattr(node, "returns", None):
            annotations.append(((hint.lineno, hint.col_offset), (hint.end_lineno, hint.end_col_offset)))

    nodes = list(ast_nodes(get_ast_from_path(path)))
    places = defaultdict(list)
    for name in sorted(operator_names()):
        if IMPLAUSIBLE.search(name) or get_operator(name).arguments():
            continue
        operator = get_operator(name)()
        starts = [start for node in nodes for start, _ in operator.mutation_positions(node)]
        for occurrence, start in enumerate(starts):
            if not any(first <= start < end for first, end in annotations):
                places[start].append(Mutant(path, start[0], name, occurrence))
    return list(places.values())


class Reporter:
    """A pytest plugin that records the tests that pass, and the errors of those that fail."""

    def __init__(self) -> None:
        self.passed = []
        self.failed = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record the outcome of a test."""
        if report.failed:
            self.failed[report.nodeid] = report.longreprtext[-300:]
        elif report.passed and report.when == "call":
            self.passed.append(report.nodeid)


class Tracer:
    """A pytest plugin that attributes lines and CPU time to contexts, which are tests and shared fixtures.

    Otherwise a model that a fixture fits would count only for the first test that uses it.
    """

    def __init__(self, switch_context: Callable[[str], None]) -> None:
        self.switch_context = switch_context
        self.stack = [""]
        self.seconds = defaultdict(float)
        self.fixtures = {}
        self.contexts = {}

    @contextlib.contextmanager
    def context(self, name: str) -> Iterator[None]:
        """Attribute a block to a context instead of the enclosing one."""
        self.stack.append(name)
        self.switch_context(name)
        start = sum(os.times()[:4])
        try:
            yield
        finally:
            seconds = sum(os.times()[:4]) - start
            self.seconds[self.stack.pop()] += seconds
            self.seconds[self.stack[-1]] -= seconds
            self.switch_context(self.stack[-1])

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef, request: pytest.FixtureRequest) -> Iterator[None]:
        """Trace a shared fixture."""
        if request.scope == "function":
            self.fixtures.pop(fixturedef.argname, None)
            return (yield)
        self.fixtures[fixturedef.argname] = f"{request.node.nodeid}::{fixturedef.argname}"
        with self.context(self.fixtures[fixturedef.argname]):
            return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Function) -> Iterator[None]:
        """Trace a test, and record the shared fixtures that it needs."""
        with self.context(item.nodeid):
            result = yield
        fixtures = [self.fixtures[name] for name in item.fixturenames if name in self.fixtures]
        self.contexts[item.nodeid] = [item.nodeid, *fixtures]
        return result


def run_pytest(arguments: list[str], plugins: list) -> int:
    """Run pytest in this process with its output in the log, and return its status."""
    with LOG.open("a") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    # The tests expect the platform's default start method.
    multiprocessing.set_start_method(None, force=True)
    gc.freeze()
    return int(pytest.main([*PYTEST_OPTIONS, *arguments], plugins))


def trace_tests(paths: list[Path]) -> None:
    """Write the contexts of each line of some files and of each passing test, and the CPU seconds of each context."""
    import coverage

    patterns = [f"tests/{folder}/test_{name}.py" for folder, names in TESTS.items() for name in names.split()]
    modules = [str(module) for pattern in patterns for module in sorted(Path().glob(pattern))]
    measurement = coverage.Coverage(data_file=None, include=list(map(str, paths)))
    tracer = Tracer(measurement.switch_context)
    reporter = Reporter()
    with measurement.collect():
        status = run_pytest(["-m", "not slow and not soak", *modules], [tracer, reporter])
    if status not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
        sys.exit(status)

    lines = {str(path): measurement.get_data().contexts_by_lineno(str(path.resolve())) for path in paths}
    tests = {test: tracer.contexts[test] for test in reporter.passed if test not in reporter.failed}
    TRACE.write_text(json.dumps({"lines": lines, "tests": tests, "seconds": tracer.seconds, "failed": reporter.failed}))


def run_tests(tests: list[str]) -> None:
    """Run tests until one fails, write the report, and exit with pytest's status."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_CPU, (MAX_CPU_SECONDS, MAX_CPU_SECONDS + 1))
    reporter = Reporter()
    status = run_pytest(["--exitfirst", f"--timeout={TIMEOUT_SECONDS}", *tests], [reporter])
    REPORT.write_text(json.dumps(vars(reporter) | {"cpu_seconds": sum(os.times()[:4])}))
    # A failed test may leave threads behind, which a normal exit would wait for.
    sys.stdout.flush()
    os._exit(status)


def in_process(function: Callable[[list], None], argument: list) -> int:
    """Call a function in a process that has not imported the project yet, and return its exit status."""
    process = multiprocessing.Process(target=function, args=(argument,))
    process.start()
    process.join()
    return process.exitcode


def covering_tests(mutant: Mutant, trace: dict) -> list[str]:
    """Return the tests that execute a mutant's statement. Outside of functions, take those of its whole file."""
    nodes = ast.walk(ast.parse(mutant.path.read_text()))
    enclosing = [node for node in nodes if isinstance(node, ast.stmt) and node.lineno <= mutant.line <= node.end_lineno]
    contexts_by_line = trace["lines"][str(mutant.path)]
    lines = list(contexts_by_line)
    if any(isinstance(node, ast.FunctionDef) for node in enclosing):
        lines = range(enclosing[-1].lineno, enclosing[-1].end_lineno + 1)

    contexts = {context for line in lines for context in contexts_by_line.get(str(line), [])}
    return [test for test, needed in trace["tests"].items() if contexts.intersection(needed)]


def select_tests(candidates: list[str], trace: dict, seconds: float) -> list[str]:
    """Return the fastest tests that fit in some CPU seconds, grouped by module so that fixtures are built once."""
    paid = set()

    def added_seconds(test: str) -> float:
        return sum(trace["seconds"][context] for context in trace["tests"][test] if context not in paid)

    remaining = list(candidates)
    modules = defaultdict(list)
    while remaining:
        test = min(remaining, key=added_seconds)
        seconds -= added_seconds(test)
        if seconds < 0:
            break
        remaining.remove(test)
        paid.update(trace["tests"][test])
        modules[test.partition("::")[0]].append(test)
    return [test for tests in modules.values() for test in tests]


def try_mutant(mutant: Mutant, tests: list[str]) -> dict:
    """Apply a mutant, run some tests, restore the file, and return the outcome."""
    from cosmic_ray.mutating import mutate_code
    from cosmic_ray.plugins import get_operator

    original = mutant.path.read_text()
    mutated = mutate_code(original, get_operator(mutant.operator)(), mutant.occurrence)
    diff = list(difflib.unified_diff(original.splitlines(), mutated.splitlines(), n=0))[3:]
    record = {"diff": diff, "passed": [], "failed": {}}
    try:
        ast.parse(mutated)
    except SyntaxError:
        return record | {"outcome": "invalid"}
    if not tests:
        return record | {"outcome": "untested"}

    REPORT.write_text("{}")
    rewrite(mutant.path, mutated)
    try:
        status = in_process(run_tests, tests)
    finally:
        rewrite(mutant.path, original)

    # Any other status, such as that of a collection error, says nothing about the tests.
    outcomes = {pytest.ExitCode.OK: "survived", pytest.ExitCode.TESTS_FAILED: "killed", -signal.SIGXCPU: "timeout"}
    return record | json.loads(REPORT.read_text()) | {"outcome": outcomes.get(status, "invalid")}


def rewrite(path: Path, code: str) -> None:
    """Replace a module. Python would keep its bytecode after a change of the same size within one second."""
    path.write_text(code)
    Path(importlib.util.cache_from_source(path)).unlink(missing_ok=True)


def try_mutants(mutants: list[Mutant], trace: dict, seconds: float) -> list[dict]:
    """Return the record of each mutant, and run those that have none yet."""
    from common import log

    OUTCOMES.touch()
    records = {record["mutant"]: record for record in map(json.loads, OUTCOMES.read_text().splitlines())}
    names = [":".join(map(str, mutant)) for mutant in mutants]
    for number, (name, mutant) in enumerate(zip(names, mutants, strict=True), 1):
        if name not in records:
            tests = select_tests(covering_tests(mutant, trace), trace, seconds)
            records[name] = {"mutant": name} | try_mutant(mutant, tests)
            with OUTCOMES.open("a") as file:
                print(json.dumps(records[name]), file=file)

        log(f"{number}/{len(mutants)} {mutant.path}:{mutant.line} {records[name]['outcome']}")
        if records[name]["outcome"] != "killed":
            log("\n".join(records[name]["diff"]))
    return [records[name] for name in names]


def check_kills(records: list[dict]) -> None:
    """Check that each test that killed a mutant can pass in a selection, and not only in the whole suite."""
    passed = {test for record in records for test in record["passed"]}
    for record in records:
        if record["failed"].keys() <= passed:
            continue
        if in_process(run_tests, [*record["passed"], *record["failed"]]):
            sys.exit(f"The tests that killed {record['mutant']} also fail without it. See {LOG.resolve()}.")
        passed.update(record["failed"])


def main() -> None:
    """Test a sample of mutants, and print one line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="a folder outside the project, for its copy and the outcomes")
    parser.add_argument("--count", type=int, default=150)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--seconds", type=float, default=15, help="the CPU time of the tests for each mutant")
    parser.add_argument("--only", nargs="+", default=SOURCES, help="files or folders of the project")
    arguments = parser.parse_args()

    from common import emit, log

    # A run that was killed may have left a mutant in the copy, so each run restores it from the snapshot.
    snapshot, copy = (arguments.folder.resolve() / name for name in ("snapshot", "project"))
    if not snapshot.exists():
        shutil.copytree(REPOSITORY, snapshot, ignore=shutil.ignore_patterns(".*", "output", "*.pyc"))
    shutil.copytree(snapshot, copy, dirs_exist_ok=True)
    os.chdir(copy)
    sys.path.insert(0, str(copy))

    os.environ["PYTHONPATH"] = str(copy)
    os.environ.setdefault("PIPELINE_MEDIA", str(REPOSITORY.parent / "shared" / "media"))
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    multiprocessing.set_start_method("forkserver")
    multiprocessing.set_forkserver_preload(LIBRARIES)

    paths = []
    for name in arguments.only:
        source = Path(name)
        paths += sorted(source.rglob("*.py")) if source.is_dir() else [source]
    if not TRACE.exists() and in_process(trace_tests, paths):
        sys.exit(f"The tests could not be traced. See {LOG.resolve()}.")
    trace = json.loads(TRACE.read_text())
    for test in trace["failed"]:
        log(f"{test} is not used, because it fails without a mutant.")

    places = [place for path in paths for place in list_mutants(path)]
    generator = random.Random(arguments.seed)
    mutants = [generator.choice(place) for place in generator.sample(places, min(arguments.count, len(places)))]
    records = try_mutants(mutants, trace, arguments.seconds)
    check_kills(records)

    counts = Counter(record["outcome"] for record in records)
    conditions = {"seed": arguments.seed, "places": len(places), "outcomes": counts}
    emit("mutants", counts["killed"], "killed", len(mutants) - counts["invalid"], conditions=conditions)


if __name__ == "__main__":
    main()
