"""Define fixtures for all tests, and skip the tests that need real media if it is absent."""

import gc
import os
from collections.abc import Generator, Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest
from hypothesis import Phase, settings
from surroundings import isolate

from pipeline_lib.artifacts.progress import log_to_stderr

# The numerical libraries read their variables when they are loaded, so nothing above may import them.
isolate()

# Importing torch and loading a configuration create millions of objects, which the default threshold scans many times.
gc.set_threshold(50_000)

# Use the same examples on every run, so that results are reproducible.
settings.register_profile("repeatable", derandomize=True, deadline=None)
settings.load_profile("repeatable")
# For benchmarks/mutants.py, which needs no minimal example of a failure.
settings.register_profile("mutants", phases=[Phase.explicit, Phase.generate])

log_to_stderr()

REPOSITORY = Path(__file__).resolve().parent.parent
MEDIA = Path(os.environ.get("PIPELINE_MEDIA", REPOSITORY.parent / "shared" / "media"))
WEIGHTS = Path(os.environ.get("PIPELINE_WEIGHTS", MEDIA.parent / "weights"))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--soak", action="store_true", help="run the soak tests, with their larger counts")


# This hook runs before pytest applies -m, so that -m sees the markers added here.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("slurm") or item.get_closest_marker("gpu"):
            item.add_marker(pytest.mark.slow)
        if "soak" in item.keywords and not config.getoption("--soak"):
            item.add_marker(pytest.mark.skip(reason="runs in make soak"))
        if item.get_closest_marker("events") and not find_spec("flowdistill.events"):
            item.add_marker(pytest.mark.skip(reason="needs flowdistill/events"))
        if "media" in item.fixturenames:
            item.add_marker(pytest.mark.media)
        if item.get_closest_marker("media") and not MEDIA.is_dir():
            item.add_marker(pytest.mark.skip(reason="needs real videos; set PIPELINE_MEDIA (CONTRIBUTING.md)"))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from scanning the imported modules, both during collection and afterward."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_unconfigure() -> None:
    """Let the frozen objects be collected, because Triton reports them as leaks otherwise."""
    gc.unfreeze()


@pytest.fixture(scope="session", autouse=True)
def hidden_gpus() -> None:
    """Initialize CUDA while no GPU is visible, so that a test that changes ``CUDA_VISIBLE_DEVICES`` reveals none."""
    # This import is local because the controller of pytest-xdist loads this file too.
    import torch

    assert not torch.cuda.is_available()


@pytest.fixture(scope="module", autouse=True)
def shared_prober() -> Iterator[None]:
    """Probe videos in one long-lived worker, as on Windows and macOS, instead of in a new fork for every video.

    A test process holds gigabytes, so forking it costs far more than probing a tiny video. The commands that tests run
    in other processes still fork, and so do the tests that request ``forked_prober``.
    """
    # This import is local because the controller of pytest-xdist loads this file too.
    from pipeline_lib.video import probe_pool

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(probe_pool, "CAN_FORK", False)
        yield

    for decode in (False, True):
        probe_pool._shared_pool(decode).close()
    probe_pool._shared_pool.cache_clear()


@pytest.fixture(scope="session", autouse=True)
def private_approvals(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Give each worker its own list of trusted plug-ins, on Windows too."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        yield


@pytest.fixture
def forked_prober(monkeypatch: pytest.MonkeyPatch) -> None:
    """Probe videos in a fork, as a Linux user's process does. The fork inherits the test's patches."""
    monkeypatch.setattr("pipeline_lib.video.probe_pool.CAN_FORK", True)


@pytest.fixture(scope="session")
def media() -> Path:
    """Return the folder of real clips and annotations. Tests that use it are skipped if it does not exist."""
    return MEDIA


@pytest.fixture(scope="session")
def weights() -> Path:
    """Return the folder of real weights. Tests that use it get the ``media`` marker."""
    return WEIGHTS


@pytest.fixture(scope="session")
def repository() -> Path:
    """Return the repository root."""
    return REPOSITORY
