"""Labeled videos whose features are random numbers with a known signal, for the heads of `fit`."""

from pathlib import Path

import numpy as np
import pandas as pd
import scipy.sparse
import torch

from flowdistill.encoders.base import encoder_record
from flowdistill.fitting.clips import ClipModels, LabeledVideos
from flowdistill.runs.spec import EncoderOptions, FeatureSpec, FitSpec, Footage, HeadOptions
from pipeline_lib.artifacts.checksums import file_digest
from pipeline_lib.config.data import DatasetConfig, FrameFormat

SPEC = FitSpec(run=Path(), dataset=DatasetConfig(format="table"), num_folds=3, manifest=Path())


def motion_spec(run: Path, videos: list[Path], options: EncoderOptions, **settings: object) -> FitSpec:
    """Describe the real motion features of videos at 15 fps, without the data checks that `fit` would run first."""
    footage = {}
    for video in videos:
        footage[video.stem] = Footage(content=file_digest(video), file=str(video), probe={"fps": 15.0})
    encoder = encoder_record("motion", options, FrameFormat(jpeg_quality=100))
    dataset = DatasetConfig(format="table", **settings)
    return FitSpec(
        run=run,
        dataset=dataset,
        num_folds=3,
        encoder_options=options,
        manifest=run,
        footage=footage,
        encoders={"motion": encoder},
    )


class SyntheticFeatures:
    """Gaussian features with one center per class. ``kinds`` maps each name to its width and its centers' norm."""

    def __init__(self, present: np.ndarray, kinds: dict[str, tuple[int, float]], seed: int = 0) -> None:
        self.present = present
        self.kinds = kinds
        self.specs = {}
        for name in kinds:
            view, output = name.split(".")
            encoder = view.removesuffix("_zoom")
            head = HeadOptions(standardize=encoder != "motion", logistic=output == "global")
            self.specs[name] = FeatureSpec(encoder=encoder, view=view, output=output, head=head)
        self.seed = seed

    def features(self, name: str, ids: list[str], rows: np.ndarray | None = None) -> np.ndarray:
        width, signal = self.kinds[name]
        # Unlike Generator, RandomState keeps its stream across NumPy versions.
        random = np.random.RandomState([self.seed, list(self.kinds).index(name)])
        centers = (random.standard_normal((self.present.shape[1], width)) * signal / width**0.5).astype(np.float32)
        noise = random.standard_normal((min(len(ids), 1024), width)).astype(np.float32)
        features = torch.empty((len(ids), width), dtype=torch.float16)
        for first in range(0, len(ids), len(noise)):
            present = self.present[first : first + len(noise)]
            # A shift gives new noise much faster than drawing it.
            shifted = np.roll(noise[: len(present)], first // len(noise), axis=1)
            features[first : first + len(noise)] = torch.from_numpy(shifted + scipy.sparse.csr_array(present) @ centers)
        return features.numpy() if rows is None or len(rows) == len(ids) else features.numpy()[rows]


def labeled_videos(present: np.ndarray, group_size: int = 2, groups: np.ndarray | None = None) -> LabeledVideos:
    """Put videos with the classes ``present``, bool (N, num_classes), into groups and three folds."""
    if groups is None:
        groups = np.arange(len(present)) // group_size
    names = np.array([f"class{index:03d}" for index in range(present.shape[1])])
    table = pd.DataFrame({"id": np.arange(len(present)).astype(str), "group": groups.astype(str)})
    table = table.assign(labels=[list(names[row]) for row in present], path=table["id"], start=np.nan, end=np.nan)
    for fold in (1, 2, 3):
        table[f"subset_{fold}"] = np.where(groups % 3 == fold - 1, "validation", "train")
    return LabeledVideos.from_manifest(table.assign(subset_4="train", subset_5="train"))


def cross_validate(present: np.ndarray, source: SyntheticFeatures, group_size: int = 2) -> ClipModels:
    """Fit the heads of three folds and of the final model."""
    return ClipModels.fit(SPEC, labeled_videos(present, group_size), source)
