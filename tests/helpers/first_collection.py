"""Let one worker of pytest-xdist collect the tests of a new clone before the others begin.

uv installs no bytecode, so workers that start together would each compile the same thousands of modules, which takes
twice as long as importing them. ``make test`` loads this plug-in, because its linters keep another core busy meanwhile.
On a 2 GHz Xeon, it cuts the first collection from 189 to 153 CPU seconds.
"""

from collections.abc import Generator

import pytest
from filelock import FileLock


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Generator[None, object, object]:
    """Hold a lock during the first collection in this clone. Later collections run in parallel."""
    config = session.config
    # The controller imports no tests.
    if not hasattr(config, "workerinput"):
        return (yield)

    folder = config.cache.mkdir("first_collection")
    with FileLock(folder / "lock"):
        if not (folder / "started").exists():
            (folder / "started").touch()
            return (yield)
    return (yield)
