"""What takes seconds to import is imported by what needs it alone, since every job and every command starts anew."""

import graphlib
import subprocess
import sys

import grimp
import pytest


@pytest.mark.parametrize(
    ("module", "unneeded"),
    [
        ("flowdistill", {"torch", "pydantic"}),
        ("flowdistill.review.server", {"torch", "sklearn"}),
        ("pipeline_lib.orchestration.plan", {"torch", "torchvision"}),
        ("pipeline_lib.report.build", {"torch"}),
        # torchvision brings torch's compiler, which takes as long as the rest.
        ("pipeline_lib.evaluation.evaluate", {"torchvision", "torch._dynamo"}),
    ],
)
@pytest.mark.slow
def test_a_start_imports_no_more_than_it_needs(module: str, unneeded: set[str]) -> None:
    code = f"import sys, {module}; print(*sorted({unneeded} & set(sys.modules)))"
    actual = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert actual.stdout.split() == []


def test_no_modules_import_each_other() -> None:
    # Imports inside functions count too. The layers of `make lint` see only cycles between packages.
    graph = grimp.build_graph("pipeline_lib", "flowdistill", exclude_type_checking_imports=True, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    graphlib.TopologicalSorter(imports).prepare()
