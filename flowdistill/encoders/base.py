"""Define the interface that the built-in and plug-in encoders of ``flowdistill fit`` implement."""

import json
import pkgutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any, ClassVar

import cv2
import numpy as np
import torch
from threadpoolctl import threadpool_limits
from torch import Tensor, nn

from flowdistill.encoders.backbones import backbone_modules
from flowdistill.encoders.registry import check_encoder_unedited
from flowdistill.frames.views import View
from flowdistill.runs.spec import EncoderOptions, EncoderRecord, FeatureSpec, HeadOptions
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.fingerprint import PLUGIN_PREFIX, code_identity, plugin_hashes
from pipeline_lib.artifacts.plugin_reads import recording_reads, undeclared_reads
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.registry import PLUGINS, plugin_modules
from pipeline_lib.utils.errors import UserError


class FrozenEncoder(nn.Module):
    """Maps a view of one sample, which is a clip or a window of a recording, to named feature vectors.

    A subclass sets ``views`` and ``outputs``, and implements ``forward``. It is never trained: ``fit`` stores its
    features, and trains one head for each output of each view. See :func:`flowdistill.register_encoder` for an example.

    Args:
        options: The settings of the run. A plug-in receives only ``options.window``, which is None for clips.

    Attributes:
        views: The inputs of ``forward``: a view of the whole frame, a view with ``zoom=True``, or both.
        outputs: The name of each feature that ``forward`` returns, mapped to the options of the head trained on it.
        is_cpu_only: Whether the encoder must stay on the CPU.
        is_saved_with_model: Whether the encoder's ``state_dict`` is saved in the model file. If false, only the
            encoder's ``identity`` is saved, and it is checked when the model is loaded.
    """

    views: Sequence[View]
    outputs: Mapping[str, HeadOptions]
    is_cpu_only = False
    is_saved_with_model: ClassVar[bool] = False

    def __init__(self, options: EncoderOptions) -> None:
        super().__init__()
        self.options = options

    @classmethod
    def identity(cls, options: EncoderOptions) -> dict[str, Any]:  # noqa: ARG003
        """Return a JSON-serializable description of everything other than code that affects the features.

        The result becomes part of the cache key. A typical entry is the hash of a weights file.
        """
        return {}

    def forward(self, view: Tensor) -> dict[str, Tensor]:
        """Map one view, in the shape that :class:`flowdistill.View` describes, to float32 vectors (D,) by name."""
        raise NotImplementedError

    def encode_batch(self, views: Tensor) -> list[dict[str, Tensor]]:
        """Apply ``forward`` to each view in a batch (B, …). Override this method to make better use of a GPU."""
        return [self(view) for view in views]

    def encode_window(self, view: np.ndarray, cache: dict[Any, Any], device: torch.device) -> dict[str, Tensor]:  # noqa: ARG002
        """Apply ``forward`` to the next window of a recording. Override this to reuse work on overlapping frames.

        Args:
            view: The window's view. If consecutive windows share a view, this method is called only for the first.
            cache: State to keep between calls. It starts empty, and each view of each recording has a separate cache.
            device: The device that the encoder is on.
        """
        return dict(self(torch.from_numpy(view).to(device)))


def encoder_class(name: str, options: EncoderOptions) -> type[FrozenEncoder]:
    """Return the class of a built-in or registered encoder, without importing the other encoders."""
    if name in options.builtin and name in PLUGINS["encoder"]:
        raise UserError(f"A plug-in registers the encoder `{name}`, but that name is built in. Rename the encoder.")
    if name in options.builtin:
        encoder = pkgutil.resolve_name(options.builtin[name])
    elif name in PLUGINS["encoder"]:
        encoder = PLUGINS["encoder"][name].function
    else:
        raise UserError(f"The encoder `{name}` is not registered. Pass its file as --plugin, or as `plugins`.")
    if not (isinstance(encoder, type) and issubclass(encoder, FrozenEncoder)):
        raise UserError(f"The encoder `{name}` must be a subclass of flowdistill.FrozenEncoder.")
    return encoder


def _options_for(name: str, options: EncoderOptions) -> EncoderOptions:
    """Hide the backbone from plug-ins, because it is not part of the cache key of their features."""
    return options if name in options.builtin else EncoderOptions(window=options.window)


def _build_encoder(name: str, options: EncoderOptions) -> FrozenEncoder:
    """Build an encoder. Raise ``UserError`` if it reads a file that neither ``DATA_FILES`` nor ``identity`` covers."""
    cls = encoder_class(name, options)
    if name in options.builtin:
        return cls(options)
    options = _options_for(name, options)
    if cls.identity(options):
        return cls(options)

    with recording_reads():
        encoder = cls(options)
    modules = [module.removeprefix(PLUGIN_PREFIX) for module in plugin_modules("encoder", name)]
    for problem in undeclared_reads(modules):
        raise UserError(problem)
    return encoder


def plugin_source(name: str) -> list[str]:
    """Return the hashes of the Python files of an encoder's plug-in. A built-in encoder has none."""
    hashes: dict[str, str] = {}
    for module in plugin_modules("encoder", name):
        check_encoder_unedited(name)
        hashes |= plugin_hashes(module.removeprefix(PLUGIN_PREFIX))
    return sorted(value for file, value in hashes.items() if file.endswith(".py"))


def encoder_identity(name: str, options: EncoderOptions) -> dict[str, Any]:
    """Return an encoder's ``identity`` after a JSON round trip. For a plug-in, add the hashes of its files."""
    identity = encoder_class(name, options).identity(_options_for(name, options))
    for module in plugin_modules("encoder", name):
        if module == f"{PLUGIN_PREFIX}__main__":
            raise UserError(
                f"The encoder `{name}` is defined in a script or notebook, from which `predict` could not load it. "
                "Move it to its own .py file (in a notebook, with %%writefile), and pass that file as `plugins`."
            )
        check_encoder_unedited(name)
        # File names are left out, so that moving or renaming a plug-in does not invalidate its features.
        hashes = sorted(plugin_hashes(module.removeprefix(PLUGIN_PREFIX)).values())
        identity = {**identity, "code": [identity["code"], *hashes] if "code" in identity else hashes}
        if encoder_class(name, options).is_saved_with_model:
            identity["source"] = plugin_source(name)
    try:
        return dict(json.loads(json.dumps(identity, allow_nan=False)))
    except (TypeError, ValueError) as error:
        raise UserError(f"`identity` of the encoder `{name}` must return a dict of JSON values: {error}.") from None


@cache
def _code_digest(modules: tuple[str, ...]) -> str:
    # Files that are edited later do not change the code that this process runs.
    return digest(code_identity("embed", modules))


def encoder_code(name: str, options: EncoderOptions) -> str:
    """Hash the library code that computes an encoder's features, including the network of the run's backbone."""
    modules = [options.embed_module]
    if name in options.builtin:
        modules += [cls.__module__ for cls in encoder_class(name, options).__mro__ if issubclass(cls, FrozenEncoder)]
    if name == "appearance":
        modules += backbone_modules(options.backbone)
    return _code_digest(tuple(modules))


def encoder_record(
    name: str, options: EncoderOptions, frame_format: FrameFormat, on_decode_error: str = "reject"
) -> EncoderRecord:
    """Describe the current code, weights and settings of an encoder, for use in the feature cache key.

    Args:
        name: A built-in or registered encoder.
        options: The settings of the run.
        frame_format: The size and rate at which videos are decoded.
        on_decode_error: Whether to ``reject`` or ``keep`` a clip with corrupt frames.
    """
    return EncoderRecord(
        name=name,
        identity=encoder_identity(name, options),
        code=encoder_code(name, options),
        frame_format=frame_format,
        on_decode_error=on_decode_error,
        window=options.window,
    )


@contextmanager
def limited_threads(num_threads: int) -> Iterator[None]:
    """Temporarily limit PyTorch and BLAS to ``num_threads`` threads, and OpenCV to one thread."""
    torch_threads = torch.get_num_threads()
    opencv_threads = cv2.getNumThreads()
    try:
        with threadpool_limits(num_threads):
            torch.set_num_threads(num_threads)
            cv2.setNumThreads(1)
            yield
    finally:
        torch.set_num_threads(torch_threads)
        cv2.setNumThreads(opencv_threads)


class Encoders:
    """Runs encoders on their views, and names the features ``VIEW.OUTPUT``.

    Args:
        names: The encoders to build.
        options: The settings of the run.
        device: The device for all encoders that are not restricted to the CPU.

    Attributes:
        modules: The frozen encoders by name.
        views: The views of all encoders. Each is named after its encoder, with the suffix ``_zoom`` if it is zoomed.
        features: The outputs of all views of each encoder.
    """

    def __init__(self, names: Iterable[str], options: EncoderOptions, device: torch.device) -> None:
        self.device = device
        self.modules: dict[str, FrozenEncoder] = {}
        self.views: dict[str, View] = {}
        self.features: dict[str, list[FeatureSpec]] = {}
        self._by_view: dict[str, FrozenEncoder] = {}
        for name in names:
            self.add(name, options)

    def add(self, name: str, options: EncoderOptions) -> None:
        """Build the encoder ``name``, freeze it, and register its views and features."""
        # Randomly initialized weights have to be the same in every process, and at inference.
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(0)
            encoder = _build_encoder(name, options)
        encoder.eval().requires_grad_(False).to(self._device_of(encoder))
        if not getattr(encoder, "views", None) or not getattr(encoder, "outputs", None):
            raise UserError(f"The encoder `{name}` must set `views` and `outputs` (docs/plugins.md).")
        for view in encoder.views:
            if view.kind not in options.view_kinds:
                kinds = ", ".join(options.view_kinds)
                raise UserError(f"The encoder `{name}` needs `{view.kind}` views, but these videos have only {kinds}.")

        self.modules[name] = encoder
        self.features[name] = []
        for view in encoder.views:
            view_name = f"{name}_zoom" if view.zoom else name
            if view_name in self.views:
                raise UserError(f"The encoder `{name}` may have one view with zoom=True, and one without.")
            self.views[view_name] = view
            self._by_view[view_name] = encoder
            for output, head in encoder.outputs.items():
                self.features[name].append(FeatureSpec(encoder=name, view=view_name, output=output, head=head))

    def views_of(self, names: Iterable[str]) -> dict[str, View]:
        """Return the views that the named encoders need."""
        return {feature.view: self.views[feature.view] for name in names for feature in self.features[name]}

    def _device_of(self, encoder: FrozenEncoder) -> torch.device:
        return torch.device("cpu") if encoder.is_cpu_only else self.device

    def _to_arrays(self, view: str, outputs: Mapping[str, Tensor]) -> dict[str, np.ndarray]:
        """Validate an encoder's outputs and convert them to float16, the dtype of the feature cache."""
        arrays = {}
        for output in self._by_view[view].outputs:
            if not isinstance(outputs, Mapping) or output not in outputs or outputs[output].ndim != 1:
                raise UserError(f"The encoder of `{view}` must return a dict with `{output}` as a vector (D,).")
            values = outputs[output].half().cpu().numpy()
            if not np.isfinite(values).all():
                raise UserError(f"The features {view}.{output} are not finite in float16. Choose another encoder.")
            arrays[f"{view}.{output}"] = values
        return arrays

    @torch.inference_mode()
    def encode_clips(self, clips: Sequence[Mapping[str, np.ndarray]]) -> list[dict[str, np.ndarray]]:
        """Encode a batch of clips, given their views. Return one dict of float16 features (D,) per clip."""
        features: list[dict[str, np.ndarray]] = [{} for _ in clips]
        for name in clips[0]:
            encoder = self._by_view[name]
            batch = torch.from_numpy(np.stack([views[name] for views in clips])).to(self._device_of(encoder))
            for row, outputs in zip(features, encoder.encode_batch(batch), strict=True):
                row |= self._to_arrays(name, outputs)
        return features

    @torch.inference_mode()
    def encode_window(self, name: str, view: np.ndarray, cache: dict[Any, Any]) -> dict[str, np.ndarray]:
        """Apply ``FrozenEncoder.encode_window`` to the view ``name``, and return float16 features (D,)."""
        encoder = self._by_view[name]
        return self._to_arrays(name, encoder.encode_window(view, cache, self._device_of(encoder)))
