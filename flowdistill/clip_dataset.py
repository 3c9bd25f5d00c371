"""A map-style dataset over the pipeline's frames and flow, for your own training loop."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Self

import torch
from torch.utils.data import Dataset

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.provenance import require_record
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import FrameFormat, Motion
from pipeline_lib.config.errors import parsed
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.registry import streams
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.batches import input_clip, to_model_input
from pipeline_lib.loading.dataset import ClipReader
from pipeline_lib.loading.index import ClipIndex, build_index
from pipeline_lib.loading.sampling import ClipRequest, num_uniform, random_request, video_requests
from pipeline_lib.utils.errors import UserError

if TYPE_CHECKING:
    from flowdistill.inference.predictor import Predictor


class ClipDataset(Dataset[dict[str, Any]]):
    """One clip per video, read from the frames and flow that the workflow has extracted.

    An item is a dict that PyTorch's default ``collate_fn`` can batch:

    - ``clip``: float32 (C, num_frames, crop, crop) in [-1, 1]. C is 3 for RGB, 2 for flow (u and v, divided by the
        motion's bound), and 5 for both. Videos shorter than a clip are looped.
    - ``label``: the index of the video's first label in ``classes``, or -1 if it has none.
    - ``labels``: float32 (num_classes,), which is 1 for each of the video's labels, as ``BCEWithLogitsLoss`` expects.
    - ``id``: the video's ID in the manifest.

    To feed a network that the workflow has trained, use :meth:`from_model` instead of choosing the settings yourself.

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
        self._protocol: EvalConfig | None = None

    @classmethod
    def from_model(
        cls,
        model: "Predictor",
        subset: Literal["train", "validation", "test"] = "train",
        root: str | Path | None = None,
        *,
        name: str | None = None,
        augment: bool | None = None,
        flip: bool = False,
    ) -> Self:
        """Create a dataset with the split, frames, flow and sampling of a trained experiment.

        ``clip`` is an input of ``model.model``. Items have two more keys:

        - ``views``, unless ``augment`` is on: float32 (views, C, T, H, W), the clips that the evaluation averages over.
        - ``rgb``, if the model takes flow: float32 (3, T, H, W), the frames of ``clip`` for a student. With a recipe of
            frame pairs, there are two frames per flow field.

        Args:
            model: An experiment from :func:`flowdistill.load_model`, or one of the ``members`` of an ensemble.
            subset: ``train``, ``validation`` or ``test``.
            root: The output root. Defaults to the one that the model was loaded from.
            name: The dataset. Defaults to the one that the model was trained on.
            augment: As in the constructor.
            flip: As in the constructor.

        Raises:
            UserError: If the frames or flow are missing, or were extracted with other settings than the model's.

        Examples:
            >>> from flowdistill import ClipDataset, load_model
            >>> student = load_model("d3d_demo", device="cpu")
            >>> item = ClipDataset.from_model(student, "validation")[0]
            >>> student.model(item["views"]).softmax(dim=1).mean(dim=0).shape == item["labels"].shape
            True
        """
        network = model.adapter.clip_network("ClipDataset.from_model")
        config = network.config
        spec = model.metadata.get("specification")
        if not spec:
            raise UserError(f"{model.name} was not trained by the workflow, so it has no shards. Use its `preprocess`.")
        layout = Layout(Path(root)) if root else model.path and Layout.above(model.path)
        if not layout:
            raise UserError(f"{model.path} is not in an output root. Pass the folder with the shards as `root`.")

        uses_flow = config.modality != "rgb"
        dataset = cls(
            name or spec["dataset"],
            subset,
            layout.root,
            modality="rgb+flow" if uses_flow else "rgb",
            split=spec["split"],
            frame_format=spec["frame_format"],
            motion=spec["motion"] if uses_flow else None,
            augment=augment,
            flip=flip,
        )
        _check_shards(dataset._reader.index, config, model.name)
        dataset.modality = config.modality
        dataset._sampling = config.sampling.model_copy(update={"flip": flip})
        dataset._protocol = network.protocol()
        return dataset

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
        batch = self._read([request])
        clip = input_clip(batch, self.modality)[0]
        if self.transform is not None:
            clip = self.transform(clip)

        multi_hot = torch.zeros(len(self.classes))
        multi_hot[labels] = 1
        label = labels[0] if labels else -1
        item = {"clip": clip, "label": label, "labels": multi_hot, "id": self._reader.index.ids[row]}

        if self._protocol is not None and self.modality != "rgb":
            item["rgb"] = batch["rgb"][0]
        if self._protocol is not None and not self.augment:
            item["views"] = input_clip(self._read(video_requests(self._protocol, self._sampling, video)), self.modality)
        return item

    def _read(self, requests: list[ClipRequest]) -> dict[str, torch.Tensor]:
        return to_model_input(self._reader.read(requests), torch.device("cpu"))


def _check_shards(index: ClipIndex, config: InferenceConfig, model_name: str) -> None:
    """Raise ``UserError`` if a frame format or a motion has been redefined since a model was trained on it."""
    is_same = FrameFormat(**index.frame_format or {}) == config.frame_format
    if index.motion_paths and config.motion is not None:
        stored = require_record(index.motion_paths[index.shards[0]])["parameters"]["motion"]
        is_same &= Motion(**stored | {"training_videos_only": False}) == config.motion
    if not is_same:
        raise UserError(
            f"The frames or the flow were extracted with other settings than those of {model_name}. Run the workflow "
            "for that experiment again, or pass video files to the model's `preprocess`."
        )


def _only_match(argument: str, pattern: Path) -> str:
    """Return the name of the only folder that matches ``pattern``."""
    names = sorted(path.name for path in pattern.parent.glob(pattern.name) if path.is_dir())
    if not names:
        raise UserError(f"{pattern.parent} has no shards. Run the workflow for this dataset first.")
    if len(names) > 1:
        raise UserError(f"{pattern.parent} has {', '.join(names)}. Choose one with {argument}=….")
    return names[0]
