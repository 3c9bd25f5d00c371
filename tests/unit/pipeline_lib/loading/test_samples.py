"""Count what the real loader reads and decodes for every shipped recipe, and compare that with our estimates."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
import simplejpeg
from golden_recipes import trained_names
from packed_boxes import make_packed_boxes
from packed_set import PackedSet, measure_strengths

from pipeline_lib.config.data import Motion
from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.objectives import BUILTIN_OBJECTIVES
from pipeline_lib.config.proposals import TrainingBoxes
from pipeline_lib.loading.samples import loaded_modalities, sample_bytes, sample_reads
from pipeline_lib.loading.sampling import StoredVideo
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.training.inputs import open_train_index, training_clips
from pipeline_lib.training.train import build_objective
from pipeline_lib.video import shards

pytestmark = pytest.mark.slow

# Six seconds, which is shorter than the clips of MoDist's fine-tuning and longer than all others.
VIDEO = StoredVideo(0, num_frames=150, height=36, width=64, fps=25.0)
NUM_SAMPLES = 16


class Loaded(NamedTuple):
    """A training, and the loader's totals over ``NUM_SAMPLES`` samples of it."""

    spec: TrainingSpec
    counts: Counter[str]


def shipped_trainings(repository: Path, packed: PackedSet) -> Iterator[TrainingSpec]:
    """Yield one shipped training for each way to load samples, with ``packed`` as its dataset."""
    table = packed.root / "videos.csv"
    table.write_text("path,label\n1.mp4,a\n2.mp4,b\n")
    dataset = {"format": "table", "annotations": {"train": str(table)}, "probe": "none"}
    presets = {name: {"preset": name} for name in ("gpu", "small")}
    own_data = {"datasets": dict.fromkeys(presets, dataset), "distillations": presets}
    plans = [
        load_plan(repository),
        load_plan(repository, [], own_data, requested=[f"distill_{name}" for name in presets]),
    ]
    specs = [plan.replicates(name)[0].training for plan in plans for name in trained_names(plan)]

    trainings = {}
    for spec in specs:
        teacher_sampling = spec.teacher and spec.teacher.recipe.sampling
        key = (spec.objective.name, loaded_modalities(spec), spec.recipe.sampling, teacher_sampling)
        trainings.setdefault(repr(key), spec)

    for spec in trainings.values():
        objective = spec.objective
        if objective.learned_boxes.proposals:
            objective = objective.model_copy(update={"training_boxes": TrainingBoxes()})
        if objective.is_semi_supervised or len(objective.subsets) > 1:
            objective = objective.model_copy(update={"unlabeled": False})
        data = {"dataset": packed.name, "frame_format": "short36", "num_shards": packed.num_shards, "split": 1}
        motion = {"motion": "exact", "motion_kind": Motion(method="tvl1", bound=4.0)}
        # Detection counts the boxes of a whole global batch.
        recipe = spec.recipe.model_copy(update={"global_batch_size": 1})
        yield spec.model_copy(update=data | motion | {"objective": objective, "recipe": recipe, "train_fraction": 1.0})


def load(spec: TrainingSpec, packed: PackedSet) -> Counter[str]:
    """Load samples one by one, and count the bytes that are read, the JPEGs that are decoded and the pixels."""
    objective = build_objective(spec)
    clips = training_clips(open_train_index(spec, packed.layout, objective), objective, spec)
    # A worker has no cache of decoded frames.
    clips.reader.cache = None
    counts: Counter[str] = Counter()
    read_at = shards.read_at
    read_tables = shards.Shard._read_tables
    decode_jpeg = simplejpeg.decode_jpeg

    def counted_read(descriptor: int, length: int, offset: int) -> bytes:
        counts["read bytes"] += length
        counts["reads"] += 1
        return read_at(descriptor, length, offset)

    def counted_tables(shard: shards.Shard, first: int, count: int) -> tuple[list[int], list[int]]:
        counts["table reads"] += 2
        return read_tables(shard, first, count)

    def counted_decode(jpeg: memoryview, color: str, **options: object) -> object:
        counts["decoded bytes"] += len(jpeg)
        counts["rgb frames" if color == "RGB" else "flow frames"] += 1
        return decode_jpeg(jpeg, color, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shards, "read_at", counted_read)
        patch.setattr(shards.Shard, "_read_tables", counted_tables)
        patch.setattr(simplejpeg, "decode_jpeg", counted_decode)
        for sample in range(NUM_SAMPLES):
            batch = clips[sample]
            counts.update({f"{name} pixels": batch[name].nbytes for name in ("rgb", "flow") if name in batch})
    return counts


@pytest.fixture(scope="module")
def loaded(repository: Path, tmp_path_factory: pytest.TempPathFactory) -> list[Loaded]:
    root = tmp_path_factory.mktemp("packed")
    packed = make_packed_boxes(root, num_train=2, num_validation=2, num_frames=VIDEO.num_frames)
    measure_strengths(packed)
    trainings = [Loaded(spec, load(spec, packed)) for spec in shipped_trainings(repository, packed)]
    assert {spec.objective.name for spec, _ in trainings} == set(BUILTIN_OBJECTIVES)
    return trainings


def test_the_loader_reads_little_more_than_it_decodes(loaded: list[Loaded]) -> None:
    ratios = {spec.experiment: counts["read bytes"] / counts["decoded bytes"] for spec, counts in loaded}
    assert {name: ratio for name, ratio in ratios.items() if not 1 <= ratio <= 1.3} == {}


def test_the_estimate_counts_the_frames_that_the_loader_decodes(loaded: list[Loaded]) -> None:
    for spec, counts in loaded:
        estimated = sum(sample_reads(spec, modality, VIDEO).frames for modality in loaded_modalities(spec))
        actual = (counts["rgb frames"] + counts["flow frames"]) / NUM_SAMPLES
        # The estimate ignores that two views may overlap, and that a keyframe may be close to the end of its video.
        is_approximate = spec.objective.name == "modist" or spec.objective.needs_keyframes
        assert actual == pytest.approx(estimated, rel=0.15 if is_approximate else 0.02), spec.experiment


def test_the_estimate_counts_the_requests_of_the_loader(loaded: list[Loaded]) -> None:
    for spec, counts in loaded:
        estimated = sum(sample_reads(spec, modality, VIDEO).requests for modality in loaded_modalities(spec))
        actual = (counts["reads"] - counts["table reads"]) / NUM_SAMPLES
        assert actual == pytest.approx(estimated, rel=0.3), spec.experiment


def test_the_estimated_size_of_a_sample_is_that_of_its_pixels(loaded: list[Loaded]) -> None:
    for spec, counts in loaded:
        actual = {name: counts[f"{name} pixels"] / NUM_SAMPLES for name in ("rgb", "flow") if counts[f"{name} pixels"]}
        assert sample_bytes(spec) == actual, spec.experiment
