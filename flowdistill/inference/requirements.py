"""Check the versions that an export needs. The export ships this file, and runs it before it imports anything else."""

import importlib
import re
import sys

MIN_PYTHON = (3, 10)
# The module, its package on PyPI, and the oldest version that is tested. Before 17.1, PyAV crashes on some FLV files.
PACKAGES = (
    ("av", "av", "17.1"),
    ("cv2", "opencv-python-headless", "4.10"),
    ("numpy", "numpy", "1.26"),
    ("onnxruntime", "onnxruntime", "1.20"),
    ("scipy", "scipy", "1.14"),
    ("simplejpeg", "simplejpeg", "1.8"),
)
_MINIMUMS = " ".join(f'"{package}>={version}"' for _, package, version in PACKAGES)
INSTALL_COMMAND = f"pip install {_MINIMUMS}"


def _numbers(version: str) -> "list[int]":
    return [int(number) for number in re.findall(r"\d+", version)]


def check_requirements() -> None:
    """Exit with one message if Python or a package is too old, or if a package is missing."""
    if sys.version_info < MIN_PYTHON:
        sys.exit(f"This model needs Python {MIN_PYTHON[0]}.{MIN_PYTHON[1]} or newer, not {sys.version.split()[0]}.")

    problems = []
    for module, package, minimum in PACKAGES:
        try:
            version = importlib.import_module(module).__version__
        except ImportError as error:
            problems.append(str(error))
            continue
        if _numbers(version) < _numbers(minimum):
            problems.append(f"{package} {version} is older than {minimum}")
    if problems:
        sys.exit(f"This model cannot run: {'; '.join(problems)}. Run: {INSTALL_COMMAND}")
