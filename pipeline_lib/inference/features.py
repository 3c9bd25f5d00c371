"""Write features over time, one ``.npy`` file per video, for ActionFormer, MS-TCN and similar tools."""

import hashlib
import json
import shutil
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import cast

import numpy as np

from pipeline_lib.artifacts.atomic import atomic_path, write_json
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.layout import FUSION_RESULTS, Layout
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.experiments import IMPORTED, PUBLISHERS
from pipeline_lib.config.fusions import find_model
from pipeline_lib.config.registry import streams
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.data.loading.dataset import ClipReader
from pipeline_lib.data.manifest.content import file_identity, hash_file
from pipeline_lib.evaluation.features import pooled_features
from pipeline_lib.inference.predictor import Predictor
from pipeline_lib.inference.windows import Scan, Track, open_file
from pipeline_lib.models.backbone import Backbone
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.utils.cpu import cores
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError

_ROWS_PER_WRITE = 4096


Part = Predictor | Backbone


def whole_frames(num_frames: int, side: int) -> SamplingConfig:
    """Return the sampling of a frozen backbone: evenly spaced frames, resized to a square without cropping."""
    return SamplingConfig(num_frames=num_frames, spacing="segments", crop=side, resize=(side, side), short_side=None)


def load_parts(name: str, flow: str | None, load: Callable[[str], Predictor]) -> tuple[list[Part], float]:
    """Load the RGB models that ``name`` stands for, then the flow model. Also return their seconds per window."""
    parts: list[Part] = []
    window, path = 1.0, find_model(Path(name))
    if path is not None:
        if not path.with_name(FUSION_RESULTS).exists():
            raise UserError(f"{path} is a copy without the teacher and the student. Give the output folder of `fit`.")
        metadata, layout = read_metadata(path), Layout(path.absolute().parents[2])
        spec, window = metadata["provenance"]["parameters"], metadata["config"]["window"]
        # Not the fused model's own tensors, which lack a branch with weight 0.
        student, teacher = (
            str(layout.weights(spec["fusion"][role], spec["num_folds"] + 2, spec["runs"][role][0]))
            for role in ("student", "teacher")
        )
        parts += [Backbone(spec["fusion"]["backbone"])] if "backbone" in spec["fusion"] else []
        name, flow = student, flow or teacher
    is_ours = name.endswith(".safetensors") or name.startswith((*PUBLISHERS, IMPORTED)) or "/" not in name
    # `timm/` begins the names of both kinds.
    is_timm = name.startswith("timm/") and name not in SOURCES
    is_backbone = (Path(name) / "config.json").is_file() or not is_ours or is_timm
    parts.append(Backbone(name) if is_backbone else cast(Predictor, load(name)))
    if flow not in (None, "none"):
        parts.append(cast(Predictor, load(str(flow))))
        if getattr(parts[-1].config, "modality", None) != "flow":
            raise UserError(f"--flow {flow}: this model does not take optical flow.")
    return parts, window


def _sampled_digest(video: Path) -> str:
    return hash_file(video, video.stat().st_size, whole=False)


class Extractor:
    """Computes the concatenated features of some models.

    Args:
        models: Trained models, whose last layer is pooled, and pretrained backbones.
        stride: Frames of the video between two feature vectors.
        window: Seconds per window, for models that spread their frames over a whole clip.
        default_window: Takes the place of a ``window`` of None.
        transpose: Write (D, T) instead of (T, D).
        device: Where the backbones run.
        num_threads: CPU threads for decoding; by default all.
    """

    def __init__(
        self,
        models: Sequence[Part],
        stride: int,
        window: float | None,
        default_window: float,
        transpose: bool,
        device: str,
        num_threads: int | None,
    ) -> None:
        if window and all(isinstance(one, Predictor) and one.config.sampling.spacing == "stride" for one in models):
            raise UserError("--window does not apply to a model whose clips have a fixed length.")
        self.models, self.stride, self.window, self.transpose = models, stride, window or default_window, transpose
        self.device, self.num_threads = choose_device(device), num_threads or cores()

    def claim(self, folder: Path) -> None:
        """Record the settings in ``features.json``, so that files of other settings are never taken as finished."""
        models = []
        for model in self.models:
            hasher, network = hashlib.sha256(), model.model
            for tensor in network.state_dict().values():
                hasher.update(tensor.cpu().numpy().tobytes())
            name = model.adapter.name if isinstance(model, Predictor) else model.family
            models.append({"name": name, "sha256": hasher.hexdigest()})
        layout = "(D, T)" if self.transpose else "(T, D)"
        settings = {"models": models, "stride": self.stride, "window": self.window, "layout": layout}
        path, is_used = folder / "features.json", any(folder.glob("*.npy")) or any(folder.glob("*.part"))
        if is_used and path.is_file() and json.loads(path.read_text()) != settings:
            raise UserError(
                f"{folder} holds features of other models or settings ({path.name}). Choose another folder."
            )
        write_json(path, settings)

    def _track(self, model: Part, fps: float) -> Track:
        step = self.stride / fps
        if isinstance(model, Backbone):
            _, num_frames, side, _ = model.clip_shape
            backbone, sampling = model.to(self.device).eval(), whole_frames(num_frames, side)
            formats = [one.config.frame_format_for(fps) for one in self.models if isinstance(one, Predictor)]
            normalize = any(frame_format.normalize_contrast for frame_format in formats)
            frames = FrameFormat(short_side=side, jpeg_quality=90, normalize_contrast=normalize)
            return Track(self.window, step, frames, sampling, lambda batch: backbone(batch["rgb"]), self.device)
        trained, frames, span = model.adapter.trained, model.config.frame_format_for(fps), self.window
        if trained.sampling.spacing != "segments":
            rate = min(fps, frames.fps or fps)
            span = model.adapter.window(rate, frames) / rate
        forward = trained.computed(pooled_features(model.model, model.config.modality))
        reader = partial(ClipReader, modalities=streams(model.config.modality))
        return Track(span, step, frames, trained.sampling, forward, trained.device, reader, model.adapter.index)

    def write(self, video: Path, output: Path) -> str:
        """Write a float32 array unless one is newer than the video, and describe it.

        Row i describes the window around frames [i · stride, (i + 1) · stride), so T = ⌈frames / stride⌉. A file
        ``.npy.json`` beside it records the video, its first frame's time, and the decoded frame rate and duration.
        """
        sidecar = output.with_suffix(".npy.json")
        if output.is_file() and sidecar.is_file() and video.exists():
            record = json.loads(sidecar.read_text())
            is_same = record.get("digest") == _sampled_digest(video)
            if not is_same and record["video"] != str(video.resolve()):
                raise UserError(f"{video}: {output} holds the features of {record['video']}. Choose another folder.")
            if is_same and output.stat().st_mtime >= video.stat().st_mtime:
                return f"{output}: finished earlier, {record['seconds']:.1f} s"

        def formats(fps: float) -> list[FrameFormat]:
            # At the video's own rate, because T has to match the number of its frames.
            return [self._track(model, fps).frame_format.model_copy(update={"fps": None}) for model in self.models]

        source = open_file(video, formats, self.num_threads)
        tracks, cache = [self._track(model, source.native_fps) for model in self.models], output.with_suffix(".part")
        try:
            scan = Scan(source, tracks, cache, digest(file_identity(video)))
        except UserError:
            # Keep the folder only if the next run can resume from it.
            if not any(blob.stat().st_size for blob in cache.rglob("blob")):
                shutil.rmtree(cache, ignore_errors=True)
            raise
        length, widths = scan.shapes[0][0], [width for _, width in scan.shapes]
        # A transposed array in Fortran order has the same bytes, so neither layout has to fit in memory.
        shape = (sum(widths), length) if self.transpose else (length, sum(widths))
        with atomic_path(output) as temporary, open(temporary, "wb") as file:
            np.lib.format.write_array_header_1_0(
                file, {"descr": "<f4", "fortran_order": self.transpose, "shape": shape}
            )  # type: ignore[no-untyped-call]
            for first in range(0, length, _ROWS_PER_WRITE):
                file.write(np.hstack([scan.read(i, first, _ROWS_PER_WRITE) for i in range(len(tracks))]).tobytes())
        record = {"video": str(video.resolve()), "digest": _sampled_digest(video), "start": source.start}
        write_json(sidecar, record | {"fps": source.native_fps, "seconds": scan.seconds})
        shutil.rmtree(cache)
        return f"{output}: {shape}, D = {' + '.join(map(str, widths))}, {source.native_fps:g} fps"
