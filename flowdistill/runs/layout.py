"""Define the paths inside a run, which is the output folder of ``flowdistill fit``."""

from dataclasses import dataclass
from pathlib import Path

EXCLUDE_FROM_FINGERPRINT = True

HEADER = "# flowdistill fit "
"""The start of a run's ``config.yaml``, which marks a folder as an output of ``fit``."""
VIDEO_LIST = "videos.json"
SAMPLES = "samples.parquet"
FUSION = "model.safetensors"
ENSEMBLE_FILE = "ensemble.json"
FUSION_RESULTS = "results.json"
FUSION_REPORT = "report.html"
DATAFRAME_PREFIX = ".dataframe-"
"""The start of the name of the table in which a run keeps labels that were given as a DataFrame."""
FOLDERS = ("cache", "export", ".*.part", ".flowdistill")
"""The patterns of the folders in a run that commands write to. A link in one of them needs the user's approval."""


@dataclass(frozen=True)
class RunLayout:
    """Paths inside an output folder of ``flowdistill fit`` (see docs/runs.md)."""

    run: Path

    @property
    def root(self) -> Path:
        """The cache folder. Deleting it loses nothing but time."""
        return self.run / "cache"

    def config(self) -> Path:
        """Return the file that stores the options."""
        return self.run / "config.yaml"

    def export_log(self) -> Path:
        """Return the file that lists the folders which a model was exported to, one per line."""
        return self.run / ".export_folders"

    def video_history(self) -> Path:
        """Return the file that lists the videos of earlier fits, so that a refit notices if some have disappeared."""
        return self.run / ".videos.json"

    def spec(self) -> Path:
        """Return the file with the spec of the latest fit."""
        return self.root / "spec.json"

    def manifests(self) -> Path:
        """Return the folder that holds one manifest per fit."""
        return self.root / "manifests"

    def probes(self) -> Path:
        """Return the cache of video probes."""
        return self.root / "probes.jsonl"

    def traced_encoders(self) -> Path:
        """Return the folder in which exports keep the ONNX graphs of the frozen encoders."""
        return self.root / "onnx"

    def feature_store(self) -> Path:
        """Return the folder that holds all ``video_features``."""
        return self.root / "features"

    def video_features(self, key: str) -> Path:
        """Return the path of the features for a ``FeatureRequest.key``."""
        return self.feature_store() / key[:2] / f"{key}.npz"


def is_run(path: Path) -> bool:
    """Return whether a path is an output folder of ``flowdistill fit``."""
    config = RunLayout(path).config()
    # Editors on Windows may add a byte order mark.
    return config.is_file() and config.read_text("utf-8-sig", "replace").startswith(HEADER)
