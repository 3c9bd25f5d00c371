"""Find the configuration, the results and the models in an output folder of ``flowdistill distill``.

The folder holds ``distill.yaml``, and the workflow's output root in ``output``. ``FOLDER`` names its target or its
default student, and ``FOLDER/baseline`` names another model.
"""

import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from flowdistill.runs.layout import FUSION
from flowdistill.runs.trust import check_plugins
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.data import MissingDataError
from pipeline_lib.config.distillations import DEFAULT_MODEL, ENSEMBLES, PREFIX, DistillConfig
from pipeline_lib.config.errors import parsed
from pipeline_lib.config.merge import read_yaml
from pipeline_lib.config.relative_paths import absolute_paths, read_config
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.paths import absolute_path
from pipeline_lib.utils.platforms import change_time_ns, shell_command
from pipeline_lib.utils.storage import is_remote
from pipeline_lib.utils.suggestions import remember_config, remember_folder

if TYPE_CHECKING:
    from pipeline_lib.orchestration.plan import Plan

logger = logging.getLogger(__name__)

EXCLUDE_FROM_FINGERPRINT = True

DATASET = "mine"
TARGET = PREFIX + DATASET
FILE_NAME = "distill.yaml"


@dataclass(frozen=True)
class DistillFolder:
    """An output folder of ``flowdistill distill``.

    Attributes:
        path: The folder, as the user has named it.
        part: What the user has named in it, such as ``baseline`` in ``FOLDER/baseline``, or "".
    """

    path: Path
    part: str = ""

    @classmethod
    def find(cls, name: str | Path) -> "DistillFolder | None":
        """Interpret ``FOLDER`` or ``FOLDER/NAME``. Return None for anything else, including files in the folder."""
        path = Path(name)
        if (path / FILE_NAME).is_file():
            return cls(path)
        # Published weights such as d3d/s3dg_k400 stay available next to a folder that is called d3d.
        is_part = str(name) != path.name and not path.exists() and path.as_posix() not in SOURCES
        if is_part and (path.parent / FILE_NAME).is_file():
            return cls(path.parent, path.name)
        return None

    @property
    def config_file(self) -> Path:
        """The path of the configuration."""
        return self.path / FILE_NAME

    @property
    def layout(self) -> Layout:
        """The workflow's results. They move with the folder, whatever path the configuration has recorded."""
        return Layout(self.path.resolve() / "output")

    @cached_property
    def values(self) -> dict[str, Any]:
        """The unvalidated contents of the configuration."""
        values = read_yaml(self.config_file)
        for section in ("datasets", "distillations"):
            if not isinstance(values.get(section), dict) or not isinstance(values[section].get(DATASET), dict):
                raise UserError(
                    f"{self.config_file} has no {section}.{DATASET}, which `flowdistill distill` needs. Restore it, "
                    f"or run the file's own target with `flowdistill run TARGET --configfile {self.config_file}`."
                )
        return values

    @cached_property
    def settings(self) -> DistillConfig:
        """The settings of the distillation."""
        values = self.values["distillations"][DATASET]
        return parsed(DistillConfig, values, f"{self.config_file}: distillations.{DATASET}")

    @property
    def plugins(self) -> list[str]:
        """The plug-ins that the configuration names. They may not have been approved."""
        plugins = self.values.get("plugins")
        if not plugins or not isinstance(plugins, list):
            return []
        return list(map(str, read_config(self.config_file)["plugins"]))

    def approved_plugins(self) -> list[str]:
        """Return the plug-ins. Raise ``UserError`` unless the user has run or approved them on this machine."""
        check_plugins(self.path, self.plugins)
        return self.plugins

    @property
    def update_command(self) -> str:
        """The command that brings the folder up to date."""
        return shell_command(["flowdistill", "distill", str(self.path)])

    def annotation_files(self) -> list[Path]:
        """List the files that hold the labels, so that no command overwrites them."""
        files = self.values["datasets"][DATASET].get("annotations")
        # Inference needs no labels, so it goes on even if it is unclear where they are after a move.
        with suppress(UserError):
            files = read_config(self.config_file)["datasets"][DATASET].get("annotations")
        return [self.path / str(file) for file in files.values()] if isinstance(files, dict) else []

    def experiment(self) -> str:
        """Return the experiment of the named model, which is the default student unless ``part`` names another."""
        models = self.settings.models(DATASET)
        name = self.part or DEFAULT_MODEL
        if name not in models:
            raise UserError(f"{self.path} has no file or model `{name}`. Its models are {', '.join(models)}.")
        return models[name]

    def check_single_network(self) -> None:
        """Raise ``UserError`` if the named model is an ensemble, and say how to name its networks."""
        if (self.part or DEFAULT_MODEL) in ENSEMBLES:
            raise UserError(
                f"{self.path / self.part} is an ensemble, but this needs a single network. Name one, such as "
                f"{self.path}/baseline or {self.path}/two_phase."
            )

    def target(self) -> str:
        """Return the workflow's name for the whole folder, or for the model or stage that ``part`` names."""
        from pipeline_lib.orchestration.jobs import STAGE_RULES

        if self.part in STAGE_RULES and self.part not in self.settings.models(DATASET):
            return f"{TARGET}/{self.part}"
        return self.experiment() if self.part else TARGET

    def replicate(self, split: int | None = None, seed: int | None = None) -> tuple[str, int, int]:
        """Return the experiment, split and seed of the named model. The defaults are the first configured ones.

        Raises:
            UserError: If there is no such model, or if it has not been evaluated yet.
        """
        split = (self.settings.splits or [1])[0] if split is None else split
        seed = self.settings.seeds[0] if seed is None else seed
        if not self.layout.evaluated(self.experiment(), split, seed):
            raise UserError(
                f"{self.path} has no finished `{self.part or DEFAULT_MODEL}` for split {split} and seed {seed}. "
                f"`{self.update_command}` trains the splits and seeds that {self.config_file} lists."
            )
        return self.experiment(), split, seed

    def remember(self, configfiles: Sequence[Path] = (), settings: Sequence[str] = ()) -> None:
        """Make the commands that messages suggest name this folder, with the user's further options."""
        remember_config([self.config_file, *configfiles], [f"output={self.layout.root}", *settings])
        remember_folder(TARGET, self.path, configfiles, settings)

    def plan(self, configfiles: Sequence[Path] = (), settings: Sequence[str] = ()) -> "Plan":
        """Load the folder's configuration, with further files and ``KEY=VALUE`` overrides on top.

        Raises:
            UserError: If it is invalid, or names a plug-in that has not been approved on this machine.
        """
        from pipeline_lib.orchestration.load_config import library_project
        from pipeline_lib.orchestration.plan import load_plan

        self.approved_plugins()
        files = [self.config_file, *configfiles]
        return load_plan(library_project(), files, {"output": str(self.layout.root)}, settings, [TARGET])

    def scores(self) -> Path:
        """Return the predictions behind the named model's row of the table, for its first split and seed."""
        self.warn_if_stale()
        replicate = self.plan().replicate(*self.replicate())
        return replicate.scores(replicate.entry.protocols[0])

    def stale_exports(self) -> list[Path]:
        """List the exports in the folder that hold a network which has since been trained again."""
        from pipeline_lib.artifacts.provenance import read_metadata

        stale = set()
        for path in self.path.glob(f"export*/**/{FUSION}"):
            with suppress(UserError, KeyError):
                exported = read_metadata(path)
                spec = exported["specification"]
                current = read_metadata(self.layout.weights(spec["experiment"], spec["split"], spec["seed"]))
                if current["provenance"]["content"] != exported["provenance"]["content"]:
                    stale.add(self.path / path.relative_to(self.path).parts[0])
        return sorted(stale)

    def warn_if_stale(self, split: int | None = None, seed: int | None = None) -> None:
        """Log a warning if the named model does not match the folder's configuration, its videos or the code."""
        from pipeline_lib.orchestration.status import quick_reruns, stale_reason

        name = self.path / self.part
        replicate = self.replicate(split, seed)
        try:
            plan = self.plan()
            reruns = quick_reruns(plan)
            if reruns.pending([reruns.jobs.name(plan.layout.summary(DATASET))]) and _has_same_labeled_videos(plan):
                # Other files do not matter to the models. Without time to list them, they count as unchanged.
                reruns = quick_reruns(plan)
                reruns.jobs.scan_timeout = -1
            metrics = plan.replicate(*replicate).metrics[0]
            pending = reruns.in_order(reruns.pending([reruns.jobs.name(metrics)]))
        except MissingDataError:
            logger.info(f"The training videos of {name} are not available, so it was not checked for being stale.")
            return
        except UserError as error:
            logger.warning(f"It could not be checked whether {name} is up to date: {error}")
            return

        stored_paths = absolute_paths(self.config_file)
        if any(path != absolute_path(stored, self.path.resolve()) for stored, path in stored_paths.items()):
            logger.warning(
                f"{self.path} has been moved away from its videos. To update the paths in its held_out.csv and "
                f"split.csv, run `{self.update_command}`."
            )

        # Frames or flow that `gc` has deleted come first, but are not the cause.
        cause = next((job for job in pending if reruns.decide(job).action != "lazy"), None)
        if cause is not None:
            reason = f"{cause.rpartition('/')[0]}: {stale_reason(reruns, cause)}"
            logger.warning(f"warning: {name} is stale ({reason}). To update it, run `{self.update_command}`.")


def _has_same_labeled_videos(plan: "Plan") -> bool:
    """Return whether the labeled videos are those of the manifest, and none has been modified since it was built."""
    from pipeline_lib.artifacts.tables import read_table
    from pipeline_lib.datasets.schema import UNLABELED
    from pipeline_lib.datasets.table_paths import file_index
    from pipeline_lib.manifest.build import list_videos
    from pipeline_lib.manifest.steps import match_files

    dataset = plan.dataset(DATASET)
    manifest = plan.layout.manifest(DATASET)
    if dataset.keep_manifest or not manifest.is_file() or any(map(is_remote, dataset.videos)):
        return False

    videos = match_files(list_videos(DATASET, dataset)[1], file_index(dataset), dataset)
    files = {video.path for video in videos if UNLABELED not in video.subsets} - {""}
    rows = read_table(manifest, ["path", "subset_1"]).to_pylist()
    recorded = {row["path"] for row in rows if row["subset_1"] != UNLABELED} - {""}
    if files != recorded:
        return False
    built_at = manifest.stat().st_mtime_ns
    return all(path.exists() and change_time_ns(path, path.stat()) <= built_at for path in map(Path, files))
