"""Import third-party pretrained checkpoints for fine-tuning and inference, without executing their code.

PyTorch files are loaded with ``load_torch_file`` and npz files with ``allow_pickle=False``. PySlowFast's Caffe2
pickles go through a restricted unpickler that accepts only arrays and containers. safetensors files and
TensorFlow checkpoints hold no code.
"""

import pickle
import re
import zipfile
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import safetensors.torch
import torch
from torch import Tensor

from pipeline_lib.artifacts.checksums import file_digest
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.config.experiments import IMPORTED, PUBLISHERS, checkpoint_file
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.model_registry import INCEPTION, resolve
from pipeline_lib.config.models import ModelConfig, inflation_incompatibilities
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.build import build_model
from pipeline_lib.models.initialize import describe_mismatch, transferable_tensors
from pipeline_lib.models.io import as_weights_file, load_weights, save_weights
from pipeline_lib.models.pretrained.hub import fetched, unfetchable
from pipeline_lib.models.pretrained.key_maps import NameMap
from pipeline_lib.models.pretrained.sources import SOURCES, Source, find_source
from pipeline_lib.models.pretrained.tensorflow_checkpoint import read_variables
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.safe_load import ArraysUnpickler
from pipeline_lib.utils.torch_files import load_torch_file

# Keys under which common training frameworks nest the state dict.
NESTED = ("state_dict", "model_state", "model_state_dict", "model", "blobs")

WRAPPERS = ("module.", "_orig_mod.", "model.")
"""Key prefixes added by (Distributed)DataParallel, ``torch.compile`` and most Lightning modules."""

EXPORT_TO_NPZ = (
    "TensorFlow's old single-file format is not read here. Where TensorFlow is installed, run\n"
    "  python -c \"import numpy, tensorflow as tf; r = tf.train.load_checkpoint('CHECKPOINT'); "
    "numpy.savez('weights.npz', **{n: r.get_tensor(n) for n in r.get_variable_to_shape_map()})\"\n"
    "and import weights.npz."
)

# The official names in alphabetical order, which is that of data/label_map_600.txt in google-deepmind/kinetics-i3d.
DATA_FILES = ("kinetics600_classes.txt",)

# Keys that a checkpoint may omit: unused BatchNorm counters and the input normalization.
OPTIONAL = ("num_batches_tracked", "input_scale", "input_shift")


def _read_by_format(path: Path) -> Any:
    """Recognize a checkpoint's format by its suffix or first bytes, and return its content."""
    if path.suffix == ".index":
        return read_variables(path)

    with path.open("rb") as file:
        header = file.read(16)
    if header[:2] == b"PK":
        return _zip(path)
    if header[8:9] == b"{":
        return safetensors.torch.load_file(path)
    if header[:1] in (b"\x80", b"(", b"}", b"c"):
        return _pickle(path)

    if path.suffix == ".ckpt":
        raise UserError(f"{path}: {EXPORT_TO_NPZ}")
    raise UserError(f"{path} is not a checkpoint: it starts with {header[:8]!r}")


def read_checkpoint(path: Path) -> dict[str, Tensor]:
    """Read CPU tensors from a PyTorch (zip or legacy), pickle, npz, safetensors or TensorFlow ``.index`` file.

    Entries that are not numeric arrays are dropped.
    """
    if not path.is_file():
        raise UserError(f"{path}: there is no such file")
    if path.suffix == ".meta" or ".data-" in path.name:
        raise UserError(f"{path} is one part of a TensorFlow checkpoint. Put its .index file in the same folder.")

    try:
        checkpoint = _read_by_format(path)
    except (UserError, PermissionError):
        raise
    except pickle.UnpicklingError as error:
        # Do not relay torch's message, which starts by suggesting an unsafe load.
        match = re.search(r"(?:GLOBAL|it names) ([\w.]+)", str(error))
        if match is not None:
            raise UserError(
                f"{path} is refused: it needs the code of {match[1]}, because it holds more than tensors. Save them "
                "alone where that code is: torch.save(network.state_dict(), FILE)"
            ) from error
        reason = str(error).splitlines()[0] if str(error) else "unreadable pickle"
        raise UserError(f"{path} is refused: it contains code or is corrupt ({reason})") from error
    # A corrupt file can raise anything (EOFError, AttributeError, struct.error, …).
    except Exception as error:
        reason = f"{type(error).__name__}: {error}".splitlines()[0]
        raise UserError(f"{path} cannot be read as a checkpoint; it may be truncated or corrupt ({reason})") from error

    tensors = _flatten(checkpoint)
    if not tensors:
        entries = first_few(checkpoint) if isinstance(checkpoint, Mapping) else f"a {type(checkpoint).__name__}"
        raise UserError(f"{path} holds no named tensors; its entries are {entries or 'none'}")
    return tensors


def _zip(path: Path) -> Any:
    with zipfile.ZipFile(path) as archive:
        names = archive.namelist()
    if names and all(name.endswith(".npy") for name in names):
        with np.load(path, allow_pickle=False) as arrays:
            return dict(arrays)
    return load_torch_file(path)


def _pickle(path: Path) -> Any:
    with path.open("rb") as file:
        first_object = ArraysUnpickler(file, encoding="latin1").load()
    # torch's legacy format starts with a separately pickled magic number.
    if isinstance(first_object, int):
        return load_torch_file(path)
    return first_object


def _flatten(checkpoint: Any) -> dict[str, Tensor]:
    """Extract the state dict from a checkpoint and strip wrapper prefixes."""
    if not isinstance(checkpoint, Mapping):
        return {}
    for key in NESTED:
        if isinstance(checkpoint.get(key), Mapping):
            checkpoint = checkpoint[key]
            break
    tensors: dict[str, Tensor] = {}
    for name, value in checkpoint.items():
        if isinstance(value, Tensor):
            tensors[str(name)] = value.detach()
        elif isinstance(value, np.ndarray) and value.dtype.kind in "fiu":
            tensors[str(name)] = torch.from_numpy(np.array(value, order="C"))
    return _without_wrappers(tensors)


def _without_wrappers(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Unwrap the model that holds most of the tensors. A wrapper's own tensors, such as a loss's, are dropped.

    Wrappers can be nested, e.g. a compiled model inside a Lightning module.
    """
    for prefix in WRAPPERS:
        wrapped = {name.removeprefix(prefix): tensor for name, tensor in tensors.items() if name.startswith(prefix)}
        if 2 * len(wrapped) > len(tensors):
            return _without_wrappers(wrapped)
    return tensors


def rename(tensors: Mapping[str, Tensor], name_map: NameMap) -> tuple[dict[str, Tensor], list[str]]:
    """Rename checkpoint keys, returning the renamed tensors and the unrecognized keys.

    TensorFlow kernels, identified by ``/weights`` or Sonnet's ``/w``, are transposed from (…, in, out) to (out, in, …).
    """
    renamed: dict[str, Tensor] = {}
    unknown: list[str] = []
    for name, tensor in tensors.items():
        try:
            new_name = name_map(name)
        except (KeyError, IndexError):
            unknown.append(name)
            continue
        if new_name is None:
            continue
        if name.endswith(("/weights", "/w")) and tensor.dim() in (4, 5):
            tensor = tensor.movedim((-1, -2), (0, 1))
        renamed[new_name] = tensor.contiguous()
    return renamed, unknown


def resolve_last(renamed: Mapping[str, Tensor], network: VideoNetwork) -> dict[str, Tensor]:
    """Replace the ``LAST`` placeholder in keys with ``temporal`` for factorized convolutions, else ``spatial``."""
    model_state = network.state_dict()
    resolved: dict[str, Tensor] = {}
    for name, tensor in renamed.items():
        temporal = name.replace("LAST", "temporal")
        resolved[temporal if temporal in model_state else name.replace("LAST", "spatial")] = tensor
    return resolved


def fit(
    tensors: Mapping[str, Tensor], network: VideoNetwork, unknown: Iterable[str] = (), *, needs_head: bool = True
) -> dict[str, Tensor]:
    """Validate renamed tensors against a model and return a complete state dict, in the model's dtypes.

    Args:
        tensors: The checkpoint, with this library's keys.
        network: The model to match. It is not changed.
        unknown: Checkpoint keys that could not be renamed.
        needs_head: If False, the head is neither checked nor returned.

    Raises:
        UserError: With a list of the missing, unexpected and misshaped keys.
    """
    model_state = network.state_dict()
    missing = []
    misshaped = {}
    state: dict[str, Tensor] = {}
    for name, reference in model_state.items():
        if not needs_head and name.startswith("head."):
            continue
        if name in tensors:
            tensor = tensors[name]
            # Caffe2 and fully convolutional classifiers differ only by singleton dimensions.
            if tensor.squeeze().shape == reference.squeeze().shape:
                tensor = tensor.reshape(reference.shape)
            if tensor.shape != reference.shape:
                misshaped[name] = (tensor, reference)
            state[name] = tensor.to(reference.dtype)
        elif name.endswith(OPTIONAL):
            state[name] = reference
        else:
            missing.append(name)

    extra = [name for name in tensors if name not in model_state and not name.endswith("num_batches_tracked")]
    problem = describe_mismatch(missing, sorted(unknown) + sorted(extra), misshaped)
    if problem:
        raise UserError(f"the checkpoint does not fit the network.\n{problem}")
    return state


def classes(source: Source) -> list[str] | None:
    """Return the class names of a pretrained video model, or None if unknown."""
    if source.is_kinetics600:
        return Path(__file__).with_name(DATA_FILES[0]).read_text(encoding="utf-8").splitlines()
    weights_name = source.torchvision or source.classes_as
    if weights_name is None or source.two_dimensional:
        return None
    from torchvision.models import get_model_weights

    weights = next(iter(get_model_weights(weights_name)))
    return list(weights.meta["categories"])


def check_digest(path: Path) -> None:
    """Verify a file against the SHA-256 prefix in a torchvision-style name (``s3d-d76dad2f.pth``), if it has one."""
    match = re.fullmatch(r".+-([0-9a-f]{8})", path.stem)
    if match is None:
        return
    digest = file_digest(path)
    if not digest.startswith(match[1]):
        raise UserError(
            f"{path}: its SHA-256 starts with {digest[:8]}, its name says {match[1]}: it is truncated or altered; "
            "delete it and fetch it again"
        )


def convert(
    source: Source,
    tensors: Mapping[str, Tensor],
    *,
    model: str | None = None,
    options: Mapping[str, Any] | None = None,
) -> tuple[dict[str, Tensor], InferenceConfig]:
    """Convert a pretrained checkpoint to a state dict for one of this library's models.

    Image models are stored in 2D form, with kernels (out, in, 1, k, k) and no classifier.

    Args:
        source: Description of the checkpoint.
        tensors: Output of ``read_checkpoint``.
        model: Name of a model in the source's family. Defaults to ``source.model``.
        options: Overrides of the model's options.

    Returns:
        The state dict and its inference config, whose ``num_classes`` is None without a classifier.
    """
    if source.two_dimensional and model is not None:
        raise UserError(
            "these are weights of an image network; one file serves every video network of its family, for RGB and for "
            "flow, and is inflated where a training starts from it: leave out --model"
        )
    name = model or source.model
    module, _ = resolve(name)
    if module != resolve(source.model)[0]:
        raise UserError(f"these weights do not fill {name}; by default they fill {source.model}")

    renamed, unknown = rename(tensors, source.name_map)
    overrides = {**(source.options or {}), **(options or {})}
    if module == INCEPTION and not source.two_dimensional and "stages.Conv2d_1a_7x7.spatial.conv.weight" in renamed:
        kernel = renamed["stages.Conv2d_1a_7x7.spatial.conv.weight"].shape[2]
        # The released TF-slim S3D-G checkpoints have 3- or 7-frame stems (first_temporal_kernel_size).
        if kernel > 1:
            overrides.setdefault("stem_kernel", kernel)
    if source.two_dimensional:
        renamed = {key: tensor for key, tensor in renamed.items() if not key.startswith("head.")}

    # Only a flow stem has two input channels.
    is_flow = any(tensor.dim() == 5 and tensor.shape[1] == 2 for tensor in renamed.values())
    if is_flow and source.modality == "rgb":
        raise UserError(f"this checkpoint takes flow (2 channels), not RGB, so it is not {source.about}.")
    if not is_flow and source.modality == "flow":
        raise UserError(f"this checkpoint has no flow stem (2 channels), so it is not {source.about}.")

    head = renamed.get("head.conv.weight", renamed.get("head.fc.weight"))
    num_classes = None if head is None else len(head)
    model_config = ModelConfig(name=name, options=overrides)
    network = build_model(model_config, num_classes or 1, 2 if is_flow else 3)
    state = fit(resolve_last(renamed, network), network, unknown, needs_head=head is not None)

    if not is_flow:
        mean, std = torch.tensor(source.normalization)
        # Our inputs are in [-1, 1]: ((x + 1) / 2 − mean) / std = x · 1/(2 std) + (1/2 − mean) / std.
        state["input_scale"] = 0.5 / std
        state["input_shift"] = (0.5 - mean) / std

    class_names = classes(source)
    changes = {
        "model": model_config,
        "task": "classification" if num_classes else None,
        "num_classes": num_classes,
        "classes": tuple(class_names) if class_names and len(class_names) == num_classes else None,
    }
    return state, source.config("flow" if is_flow else "rgb").model_copy(update=changes)


def import_checkpoint(
    name: str,
    file: Path,
    out: Path,
    model: str | None = None,
    options: Mapping[str, Any] | None = None,
) -> InferenceConfig:
    """Convert a publisher's checkpoint, save it, and return its inference config.

    Args:
        name: The pretrained source, such as ``torchvision/googlenet``.
        file: Its checkpoint.
        out: The ``.safetensors`` file to write.
        model: A model of the source's family. Defaults to the source's own.
        options: Overrides of the model's options.

    Raises:
        UserError: If the file is unreadable, does not match the model, or has values that are not finite.
    """
    source = find_source(name)
    file = checkpoint_file(file)
    check_digest(file)

    state, config = convert(source, read_checkpoint(file), model=model, options=options)
    _save(out, state, config, file, name, source.about)
    return config


def find_imported(layout: Layout, name: str) -> Path:
    """Return the weights file of ``imported/NAME`` or of a pretrained source, which is imported if necessary."""
    name = name.removeprefix(IMPORTED)
    path = layout.imported(name)
    if path.is_file():
        return path
    if not name.startswith(PUBLISHERS):
        raise UserError(f"{path} is missing. Create it with `flowdistill weights import SOURCE FILE --output {path}`.")

    source = find_source(name)
    problem = unfetchable(name, source, layout)
    if problem is not None:
        raise UserError(f"The weights `{name}` are missing, and {problem}.")
    import_checkpoint(name, fetched(name, source, layout), path)
    return path


def import_file(file: Path, out: Path, model: ModelConfig) -> InferenceConfig:
    """Convert a user's checkpoint with ``convert_file``, save it, and return its inference config."""
    file = checkpoint_file(file)
    state, config = convert_file(file, model)
    _save(out, state, config, file, file.name, "a checkpoint file")
    return config


def _save(out: Path, state: Mapping[str, Tensor], config: InferenceConfig, file: Path, source: str, about: str) -> None:
    bad_keys = [key for key, tensor in state.items() if not tensor.isfinite().all()]
    if bad_keys:
        raise UserError(
            f"{file}: {len(bad_keys)} of {len(state)} tensors have values that are not finite ({bad_keys[0]}). "
            "float16 overflows above 65,504: if the file uses it, save it in float32."
        )

    metadata = {
        "config": config.model_dump(mode="json"),
        "source": source,
        "source_digest": file_digest(file),
        "about": about,
    }
    save_weights(out, state, metadata)


def convert_file(file: Path, model: ModelConfig) -> tuple[dict[str, Tensor], InferenceConfig]:
    """Convert a checkpoint of unknown origin to initial weights for a model.

    The file can be our own weights or a training's checkpoint, a state dict of the model itself, or a checkpoint with
    the keys of any published weights of the model's family. In the last case, it is assumed to expect that publisher's
    input normalization.

    Returns:
        The state dict and its inference config, in the checkpoint's own modality.

    Raises:
        UserError: If the file is unreadable, or with a list of the tensors that do not fit the model.
    """
    file = checkpoint_file(file)
    with as_weights_file(file) as weights:
        tensors = read_checkpoint(weights)
        is_ours = weights.suffix == ".safetensors" and "format_version" in read_metadata(weights)
        state, metadata = load_weights(weights) if is_ours else ({}, {})
    try:
        if is_ours:
            config = InferenceConfig.from_metadata(metadata, file)
        else:
            state, config = _convert_state_dict(tensors, model)
        network = build_model(model, config.num_classes or 1, 2 if config.modality == "flow" else 3)
        transferable_tensors(state, config, network)
    except UserError as error:
        raise UserError(f"{file} cannot initialize {model.name}: {error}") from None
    return state, config


def find_published_model(tensors: Mapping[str, Tensor]) -> str | None:
    """Return the video model whose published weights have the keys and shapes of a checkpoint, if there is one."""
    for source in SOURCES.values():
        _, unknown = rename(tensors, source.name_map)
        if source.two_dimensional or unknown:
            continue
        with suppress(UserError):
            return convert(source, tensors)[1].model.name
    return None


def _convert_state_dict(tensors: Mapping[str, Tensor], model: ModelConfig) -> tuple[dict[str, Tensor], InferenceConfig]:
    """Convert a state dict with the key map that recognizes most of its keys."""
    in_channels = len(tensors["input_scale"]) if "input_scale" in tensors else 3
    network = build_model(model, 1, in_channels)
    num_native_keys = len(tensors.keys() & network.state_dict().keys())

    def num_recognized_keys(source: Source) -> int:
        return len(rename(tensors, source.name_map)[0])

    is_image = all(tensor.dim() < 5 for tensor in tensors.values())
    source = max(_related_sources(model, is_image), key=num_recognized_keys, default=None)
    if source is None or num_recognized_keys(source) <= num_native_keys:
        # A plain state dict does not name its classes, so its classifier is of no use.
        state = fit(tensors, network, needs_head=False)
        return state, InferenceConfig(model=model, modality="flow" if in_channels == 2 else "rgb")
    if is_image:
        return convert(source, tensors)

    # Fine-tuning often replaces the classifier by other layers, such as dropout and a linear layer.
    new_names = {name: next(iter(rename({name: tensors[name]}, source.name_map)[0]), "") for name in tensors}
    head = {name for name, new_name in new_names.items() if new_name.startswith("head.")}
    if not {new_names[name] for name in head} <= network.state_dict().keys():
        tensors = {name: tensor for name, tensor in tensors.items() if name not in head}
    return convert(replace(source, modality=None), tensors, model=model.name, options=model.options)


def _related_sources(model: ModelConfig, is_image: bool) -> list[Source]:
    """List the published image or video weights of a model's family, starting with those that match it best."""
    sources = [source for source in SOURCES.values() if source.two_dimensional == is_image]
    if not is_image:
        sources = [source for source in sources if resolve(source.model)[0] == resolve(model.name)[0]]
        return sorted(sources, key=lambda source: source.model != model.name)

    def num_differences(source: Source) -> int:
        return len(inflation_incompatibilities(model, ModelConfig(name=source.model, options=source.options or {})))

    family = model.parsed_options.image_family
    sources = [source for source in sources if ModelConfig(name=source.model).parsed_options.image_family == family]
    return sorted(sources, key=num_differences)
