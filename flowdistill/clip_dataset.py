"""A map-style dataset over the pipeline's frames and flow, for your own training loop."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal

import torch
from torch.utils.data import Dataset

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.errors import parsed
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.registry import streams
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.batches import input_clip, to_model_input
from pipeline_lib.loading.dataset import ClipReader
from pipeline_lib.loading.index import build_index
from pipeline_lib.loading.sampling import num_uniform, random_request, video_requests
from pipeline_lib.utils.errors import UserError


class ClipDataset(Dataset[dict[str, Any]]):
    """One clip per video, read from the frames and flow that the workflow has extracted.

    An item is a dict that PyTorch's default ``collate_fn`` can batch:

    - ``clip``: float32 (C, num_frames, crop, crop) in [-1, 1]. C is 3 for RGB, 2 for flow (u and v, divided by the
        motion's bound), and 5 for both. Videos shorter than a clip are looped.
    - ``label``: the index of the video's first label in ``classes``, or -1 if it has none.
    - ``labels``: float32 (num_classes,), which is 1 for each of the video's labels, as ``BCEWithLogitsLoss`` expects.
    - ``id``: the video's ID in the manifest.

    Args:
        name: The name of the dataset in the configuration.
        subset: ``train``, ``validation`` or ``test``.
        root: The output root.
        modality: ``rgb``, ``flow`` or ``rgb+flow``. RGB and flow share their frames, crop and flip.
        split: The official split, from 1.
        frame_format: The name of the frame format. Needed only if several have been extracted.
        motion: The name of the motion, such as ``tvl1``. Needed only if several have been extracted.
        num_frames: Frames per clip.
        stride: Temporal stride, in stored frames.
        short_side: Frames are resized to this short side before cropping, in pixels. With ``augment`` it can be a
            (min, max) range to sample from.
        crop: Side of the square crop, in pixels.
        augment: Sample the start and the crop with torch's random generator, instead of taking the center. Defaults
            to True for ``train``.
        flip: With ``augment``, flip half of the clips horizontally. This negates u.
        transform: Applied to each clip.

    Attributes:
        classes: Sorted class names.

    Raises:
        UserError: If the manifest, frames or flow have not been built, or an argument is invalid.

    Examples:
        >>> from torch.utils.data import DataLoader
        >>> from flowdistill import ClipDataset
        >>> dataset = ClipDataset("synthetic", modality="flow", num_frames=8, short_side=64, crop=56)
        >>> batch = next(iter(DataLoader(dataset, batch_size=4, shuffle=True)))
        >>> batch["clip"].shape, batch["label"].shape, len(batch["id"])
        (torch.Size([4, 2, 8, 56, 56]), torch.Size([4]), 4)
    """

    def __init__(
        self,
        name: str,
        subset: Literal["train", "validation", "test"] = "train",
        root: str | Path = "output",
        *,
        modality: Literal["rgb", "flow", "rgb+flow"] = "rgb",
        split: int = 1,
        frame_format: str | None = None,
        motion: str | None = None,
        num_frames: int = 16,
        stride: int = 1,
        short_side: int | tuple[int, int] = 256,
        crop: int = 224,
        augment: bool | None = None,
        flip: bool = False,
        transform: Callable[[torch.Tensor], torch.Tensor] | None = None,
    ) -> None:
        self.modality = modality
        self.transform = transform
        self.augment = subset == "train" if augment is None else augment
        if modality not in ("rgb", "flow", "rgb+flow"):
            raise UserError(f"modality must be 'rgb', 'flow' or 'rgb+flow', got {modality!r}.")
        if modality == "rgb" and motion is not None:
            raise UserError("motion needs modality='flow' or 'rgb+flow'.")
        if not self.augment and (flip or not isinstance(short_side, int)):
            raise UserError("flip and a short_side range need augment=True.")
        sides = (short_side, short_side) if isinstance(short_side, int) else short_side
        options = {"num_frames": num_frames, "stride": stride, "short_side": sides, "crop": crop, "flip": flip}
        self._sampling = parsed(SamplingConfig, options, "ClipDataset")

        layout = Layout(Path(root))
        # A dataset that is a subset of another one shares that one's shards.
        owner = read_summary(layout.summary(name)).shard_owner or name
        frame_format = frame_format or _only_match("frame_format", layout.frames(owner, "*", "000").parent)
        if modality != "rgb":
            motion = motion or _only_match("motion", layout.motion(owner, frame_format, "*", "000").parent)
        shards = read_table(layout.manifest(owner), ["shard"])["shard"].unique().to_pylist()
        num_shards = 1 + max(map(int, shards))
        index = build_index(layout, name, frame_format, motion, num_shards, split, subset)
        self.classes = index.classes
        self._reader = ClipReader(index, streams(modality))

    def __len__(self) -> int:
        return len(self._reader.index)

    def __getitem__(self, index: int) -> dict[str, Any]:
        row = range(len(self))[index]
        video = self._reader.index.video(row)
        labels = self._reader.index.labels[row]
        if self.augment:
            uniform = torch.rand(num_uniform(self._sampling), dtype=torch.float64).numpy()
            request = random_request(self._sampling, uniform, video, sample=row, label=-1, mirrored=True)
        else:
            (request,) = video_requests(EvalConfig(num_clips=1), self._sampling, video)
        clip = input_clip(to_model_input(self._reader.read([request]), torch.device("cpu")), self.modality)[0]
        if self.transform is not None:
            clip = self.transform(clip)

        multi_hot = torch.zeros(len(self.classes))
        multi_hot[labels] = 1
        label = labels[0] if labels else -1
        return {"clip": clip, "label": label, "labels": multi_hot, "id": self._reader.index.ids[row]}


def _only_match(argument: str, pattern: Path) -> str:
    """Return the name of the only folder that matches ``pattern``."""
    names = sorted(path.name for path in pattern.parent.glob(pattern.name) if path.is_dir())
    if not names:
        raise UserError(f"{pattern.parent} has no shards. Run the workflow for this dataset first.")
    if len(names) > 1:
        raise UserError(f"{pattern.parent} has {', '.join(names)}. Choose one with {argument}=….")
    return names[0]
