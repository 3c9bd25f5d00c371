"""Check that slow libraries are imported only where needed, since every job and command starts a new process."""

import graphlib
import subprocess
import sys

import grimp
import pytest


@pytest.mark.parametrize(
    ("module", "unneeded"),
    [
        ("flowdistill", {"torch", "pydantic"}),
        ("flowdistill.fitting.run_folder", {"torch", "sklearn"}),
        ("pipeline_lib.orchestration.plan", {"torch", "torchvision"}),
        ("pipeline_lib.report.build", {"torch"}),
        # torchvision imports torch's compiler, which doubles the import time.
        ("pipeline_lib.evaluation.evaluate", {"torchvision", "torch._dynamo"}),
    ],
)
@pytest.mark.slow
def test_startup_imports_no_unneeded_slow_libraries(module: str, unneeded: set[str]) -> None:
    code = f"import sys, {module}; print(*sorted({unneeded} & set(sys.modules)))"
    actual = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert actual.stdout.split() == []


def test_there_are_no_import_cycles() -> None:
    # Imports inside functions count too. The layers of `make lint` see only cycles between packages.
    graph = grimp.build_graph("pipeline_lib", "flowdistill", exclude_type_checking_imports=True, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    graphlib.TopologicalSorter(imports).prepare()
