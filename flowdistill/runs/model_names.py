"""Find the model that a name stands for. Every command, option and function that takes a model asks this module."""

from collections.abc import Sequence
from pathlib import Path

from flowdistill.runs.distill_folder import DistillFolder
from flowdistill.runs.layout import ENSEMBLE_FILE, FUSION, is_run
from flowdistill.runs.spec import find_model
from pipeline_lib.artifacts.checkpoint_files import is_training_checkpoint, missing_checkpoint
from pipeline_lib.artifacts.evaluations import main_protocols
from pipeline_lib.artifacts.layout import METRICS, SCORES, WEIGHTS, Layout
from pipeline_lib.artifacts.provenance import read_record
from pipeline_lib.config.errors import parsed
from pipeline_lib.config.experiments import IMPORTED, PUBLISHERS, EvalConfig
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import parse_json

EXCLUDE_FROM_FINGERPRINT = True


def is_published(name: str) -> bool:
    """Return whether a name stands for published or imported weights. A path on disk never does."""
    if Path(name).exists():
        return False
    if name in SOURCES or name.startswith(IMPORTED):
        return True
    # A misspelled name gets a suggestion, unless its prefix is a folder of the user, or timm's name on the Hub.
    prefix = name.partition("/")[0]
    return name.startswith(PUBLISHERS) and prefix != "timm" and not Path(prefix).is_dir()


def is_hub_model(name: str) -> bool:
    """Return whether a name stands for a timm or transformers model, on the Hugging Face Hub or in a folder."""
    path = Path(name).expanduser()
    if path.exists() or DistillFolder.find(path):
        return (path / "config.json").is_file()
    return "/" in name and path.suffix not in (".safetensors", ".pt") and not is_published(name)


def locate_model(
    name: str | Path, root: str | Path | None = None, split: int | None = None, seed: int | None = None
) -> Path:
    """Return the file that defines a model. Published weights are downloaded if necessary.

    The arguments are those of :func:`flowdistill.load_model`.

    Returns:
        A weights file or a checkpoint. For an ensemble, it is the ``ensemble.json`` of its export, or the
        ``metrics.json`` of its evaluation.

    Raises:
        UserError: If there is no such model. The message lists the trained experiments.
    """
    path = Path(name).expanduser()
    folder = DistillFolder.find(path)
    if folder is not None:
        if root is not None:
            raise UserError(f"{folder.path} holds its own results, so another root does not apply. Leave it out.")
        return _experiment_file(folder.layout, *folder.replicate(split, seed))

    layout = Layout(Path(root or "output"))
    replicate = (str(name), 1 if split is None else split, seed or 0)
    if path.name == str(name) and not is_run(path):
        # An experiment takes precedence over an export of the same name, which is ./NAME.
        is_trained = layout.weights(*replicate).is_file() or layout.evaluated(*replicate)
        is_other_folder = path.is_dir() and not layout.experiment(*replicate).parent.is_dir()
        if is_trained or not (path.suffix or _file_in(path) or is_other_folder):
            return _experiment_file(layout, *replicate)

    if replicate[1:] != (1, 0):
        raise UserError(f"split and seed select a run of an experiment; they do not apply to {name}.")
    if is_published(str(name)):
        # The importer loads torch, which is slow.
        from pipeline_lib.models.pretrained.importer import find_imported

        return find_imported(layout, str(name))
    return _file_in(path) or _weights_file(path)


def locate_network(
    name: str | Path, root: str | Path | None = None, split: int | None = None, seed: int | None = None
) -> Path:
    """Return the result of ``locate_model``. Raise ``UserError`` for an ensemble, or for a model from ``fit``."""
    folder = DistillFolder.find(name)
    if folder is not None:
        folder.check_single_network()

    path = locate_model(name, root, split, seed)
    if path.name in (METRICS, ENSEMBLE_FILE):
        members = _members(path) if path.name == METRICS else sorted(map(str, path.parent.glob("members/*")))
        raise UserError(f"{name} is an ensemble, but this needs a single network. Its members: {', '.join(members)}.")
    if find_model(path):
        raise UserError(f"{name} is a model from `fit`, but this needs a network, such as a trained experiment.")
    return path


def protocol_of(evaluation: Path) -> EvalConfig | None:
    """Read the protocol from the folder of an evaluation. Return None if its scores are gone."""
    record = read_record(evaluation / SCORES)
    return parsed(EvalConfig, record["parameters"]["protocol"], str(evaluation)) if record else None


def main_evaluation(evaluations: Sequence[Path], saved: EvalConfig | None = None) -> Path | None:
    """Select a replicate's evaluation with its first protocol, or else with the protocol ``saved`` in its weights."""
    for folder in evaluations:
        layout = Layout.above(folder / METRICS)
        if layout and main_protocols(layout).get(folder.parent.parent.name) == folder.name:
            return folder
    return next((folder for folder in evaluations if saved is None or saved == protocol_of(folder)), None)


def _members(metrics: Path) -> Sequence[str]:
    """List the replicates that an evaluation has combined. The list is empty unless it is an ensemble's."""
    return list(parse_json(metrics.read_bytes()).get("members") or ())


def _experiment_file(layout: Layout, experiment: str, split: int, seed: int) -> Path:
    evaluation = main_evaluation([metrics.parent for metrics in layout.evaluated(experiment, split, seed)])
    if evaluation and _members(evaluation / METRICS):
        return evaluation / METRICS
    return trained_weights(layout, experiment, split, seed)


def trained_weights(layout: Layout, experiment: str, split: int, seed: int) -> Path:
    """Return the weights file of a replicate, or raise a ``UserError`` that lists the trained ones."""
    path = layout.weights(experiment, split, seed)
    if not path.is_file():
        raise UserError(
            f"{experiment} is not a folder with a model, and {path} is missing. If the workflow has another output "
            f"folder, pass it as --root (root= in Python). Trained experiments in {layout.root}: "
            f"{', '.join(layout.trained()) or 'none'}."
        )
    return path


def _file_in(folder: Path) -> Path | None:
    """Return the model of a run of ``fit``, of an export, or of the folder of an experiment or a replicate."""
    if is_run(folder):
        return find_model(folder)
    files = (folder / name for name in (ENSEMBLE_FILE, FUSION, WEIGHTS, f"1-0/{WEIGHTS}"))
    return next((file for file in files if file.is_file()), None)


def _weights_file(path: Path) -> Path:
    """Return a path if it is a weights file or a checkpoint of this project, and otherwise raise ``UserError``."""
    if path.is_dir():
        raise UserError(f"{path} holds no model. Check the path, and that `fit` or `export` has finished.")
    if not path.exists():
        may_be_hub_id = is_hub_model(path.as_posix()) and len(path.parts) == 2 and not path.is_absolute()
        hint = " If it is a backbone on the Hub, pass it to `fit --backbone` or to `features`." if may_be_hub_id else ""
        raise UserError(missing_checkpoint(path) if path.suffix == ".pt" else f"{path} is missing.{hint}")
    if path.suffix != ".safetensors" and not is_training_checkpoint(path):
        raise UserError(
            f"{path} is not a .safetensors file. Convert a third-party checkpoint with `flowdistill "
            "weights import SOURCE FILE` (docs/models.md); `weights list` shows the sources."
        )
    return path
