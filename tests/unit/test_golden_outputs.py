"""Check that no stage changes its output without a new version in ``stages.lock``.

Finished results are reused as long as a stage's version is unchanged. After an intended change, bump the version and
run ``UPDATE_GOLDEN=1 pytest tests/unit/test_golden_outputs.py``.

One record serves all CPUs, so nothing here may amplify rounding errors: losses and gradients are taken at fixed
weights, optimizer updates at fixed gradients, and TV-L1's flow by medians. Stages get fixed inputs where they can, so
that a change to one stage does not force a version bump of the next.
"""

import json
import os
import re
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import av
import cv2
import h5py
import numpy as np
import pytest
import simplejpeg
import small_tree
import torch
from markers import slow_except
from packed_boxes import make_packed_boxes, tiny_detector
from packed_set import (
    MODIST_COLORS,
    PackedSet,
    make_packed_set,
    measure_strengths,
    tiny_modist,
    tiny_teacher,
    tiny_training,
)
from small_fit import square_frames, write_video
from synthetic_features import SyntheticFeatures, cross_validate, motion_spec
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from flowdistill.fitting.clips import summarize
from flowdistill.fitting.features.extract import extract_features
from flowdistill.runs.spec import EncoderOptions
from pipeline_lib.artifacts.fingerprint import read_lock
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig, FrameFormat, Motion, SyntheticConfig
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import (
    EnsembleSpec,
    EvaluationSpec,
    FeaturesSpec,
    FramesSpec,
    ManifestSpec,
    MotionSpec,
    ProposalsSpec,
    ReportedExperiment,
    ReportSpec,
    TimingSpec,
    TrainingSpec,
)
from pipeline_lib.config.motions import TVL1Parameters
from pipeline_lib.config.proposals import JitteredBoxes
from pipeline_lib.config.training import Colors
from pipeline_lib.evaluation import timing
from pipeline_lib.evaluation.ensemble import evaluate_ensemble
from pipeline_lib.evaluation.evaluate import evaluate
from pipeline_lib.evaluation.features import retrieve, store_features
from pipeline_lib.loading.augmentations import augment_colors, sample_colors
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.models.io import load_weights, save_weights
from pipeline_lib.motion.extract import extract_motion
from pipeline_lib.motion.tvl1.cpu import TVL1
from pipeline_lib.motion.tvl1.pyramid import iteration_bounds
from pipeline_lib.report.build import write_report
from pipeline_lib.synthetic.stage import generate
from pipeline_lib.synthetic.videos import render, sample_scene
from pipeline_lib.tasks.detection.proposals import propose
from pipeline_lib.training.train import train
from pipeline_lib.video.content import read_shard_list, write_shard_list
from pipeline_lib.video.extract_frames import extract_frames
from pipeline_lib.video.ffmpeg import ffmpeg_executable
from pipeline_lib.video.shards import Shard, ShardPart

GOLDEN = Path(__file__).parents[1] / "golden" / "stage_outputs.json"

Output = dict[str, Any]


def stage_version(stage: str) -> int:
    """Sum the stage's own version, those of its options and those of all modules in its package."""
    versions = read_lock()["versions"]
    package = "flowdistill." if stage in ("embed", "fuse") else "pipeline_lib."
    return sum(number for key, number in versions.items() if f"{key}:".startswith((f"{stage}:", package)))


def sketch(arrays: Iterable[Any]) -> list[float]:
    """Return the L2 norm and four Gaussian projections, each of which moves about as far as the values do."""
    values = np.concatenate([np.asarray(array, np.float64).ravel() for array in arrays])
    # Unlike Generator, RandomState keeps its stream across NumPy versions.
    random = np.random.RandomState(0)
    projections = [values @ random.standard_normal(values.size) for _ in range(4)]
    return [float(f"{value:.7g}") for value in (np.linalg.norm(values), *projections)]


def differing_keys(output: Output, recorded: Output, tolerances: dict[str, float]) -> list[str]:
    """List the keys that differ. A key's first word selects its tolerance, which is relative to its largest value."""

    def matches(key: str) -> bool:
        tolerance = tolerances.get(key.split()[0])
        if tolerance is None:
            return output[key] == recorded[key]
        return output[key] == pytest.approx(recorded[key], abs=tolerance * np.abs(recorded[key]).max())

    return sorted(output.keys() ^ recorded.keys()) + [key for key in output if key in recorded and not matches(key)]


def check_golden(stage: str, case: str, output: Output, path: Path = GOLDEN, **tolerances: float) -> None:
    """Compare an output with its record, or update the record if UPDATE_GOLDEN is set and the version allows it."""
    name, version, output = f"{stage}/{case}", stage_version(stage), json.loads(json.dumps(output))
    records = json.loads(path.read_text()) if path.exists() else {}
    record = records.get(name)
    changed = differing_keys(output, record["output"], tolerances) if record else []
    if record and version <= record["version"]:
        details = "".join(f"\n  {key}: {record['output'].get(key)} -> {output.get(key)}" for key in changed)
        assert not changed, (
            f"The output of {name} changed, so finished results would be reused wrongly. If the change is intended, "
            f"bump the version in stages.lock, then UPDATE_GOLDEN=1 pytest {__file__}{details}"
        )
        if version == record["version"]:
            return
    # A record left at an old version could later be overwritten without a bump.
    assert os.environ.get("UPDATE_GOLDEN"), (
        f"{name} has no record at version {version}: UPDATE_GOLDEN=1 pytest {__file__}"
    )
    records[name] = {"version": version, "output": record["output"] if record and not changed else output}
    lines = [f"{json.dumps(key)}: {json.dumps(records[key])}" for key in sorted(records)]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def test_a_record_changes_only_with_the_version(tmp_path, monkeypatch):
    def check(loss: float, version: int, update: str) -> None:
        monkeypatch.setitem(globals(), "stage_version", lambda stage: version)
        monkeypatch.setenv("UPDATE_GOLDEN", update)
        check_golden("train", "case", {"loss": [loss]}, tmp_path / "golden.json", loss=1e-3)

    check(1.0, version=1, update="1")
    check(1.0005, version=1, update="")
    for update in ("", "1"):
        with pytest.raises(AssertionError, match=r"stages\.lock"):
            check(1.01, version=1, update=update)
    with pytest.raises(AssertionError, match="UPDATE_GOLDEN"):
        check(1.0, version=2, update="")
    check(1.01, version=2, update="1")
    check(1.01, version=2, update="")


# train

RESNET = {"name": "r2plus1d_18", "options": {"width": 8}}
# With seeded weights, the gates of S3D-G would shrink the signal until the output no longer depends on the input.
UNGATED = {"name": "s3d_slim", "options": {"depth_multiplier": 0.0625, "min_depth": 4}}
OBJECTIVES: dict[str, dict[str, Any]] = {
    "classification": {"name": "classification"},
    "classification_r2plus1d": {"name": "classification", "label_smoothing": 0.1},
    "distillation_logits": {"name": "distillation"},
    "distillation_mixed_4f": {"name": "distillation", "endpoint": "Mixed_4f", "distill_weight": 100.0},
    "distillation_kl": {"name": "distillation", "distance": "kl", "temperature": 2.0},
    "distillation_pooled": {"name": "distillation", "endpoint": "Mixed_5c", "pooled": True, "distill_weight": 50.0},
    "without_action_loss": {"name": "distillation", "ce_weight": 0.0},
    "flow_regression": {"name": "flow_regression", "unit": "bound", "decoder_width": 0.25},
    "modist": {"name": "modist"},
    "detection": {"name": "detection"},
}
DISTILLATION_VARIANTS = {"distillation_kl", "distillation_pooled", "without_action_loss"}
UPDATES: dict[str, dict[str, Any]] = {
    "sgd": {"optimizer": {"weight_decay": 0.1}, "schedule": {"lr": 0.1, "milestones": [2]}},
    "nesterov_ema": {"optimizer": {"nesterov": True, "weight_decay": 0.1, "weight_decay_norm": 0.0}, "ema_decay": 0.5},
    "adamw_cosine": {
        "optimizer": {"name": "adamw", "weight_decay": 0.1},
        "schedule": {"name": "cosine", "lr": 0.01, "milestones": [], "warmup_steps": 2},
        "precise_bn_batches": 2,
    },
}


def parameters_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


@contextmanager
def fixed_weights() -> Iterator[list[list[float]]]:
    """Sketch each step's gradients and drop them, so that the optimizer changes no weight."""
    gradients = []

    def record_and_drop(optimizer: torch.optim.Optimizer, *_: Any) -> None:
        gradients.append(sketch(weight.grad for weight in parameters_of(optimizer) if weight.grad is not None))
        optimizer.zero_grad(set_to_none=True)

    with register_optimizer_step_pre_hook(record_and_drop):
        yield gradients


@contextmanager
def fixed_gradients() -> Iterator[list[list[float]]]:
    """Replace each step's gradients with seeded noise and sketch the optimizer's update."""
    updates, before, random = [], [], np.random.RandomState(1)

    def replace(optimizer: torch.optim.Optimizer, *_: Any) -> None:
        before[:] = [weight.detach().clone() for weight in parameters_of(optimizer)]
        for weight in parameters_of(optimizer):
            weight.grad.copy_(torch.from_numpy(random.normal(0, 0.1, weight.shape)))

    def record(optimizer: torch.optim.Optimizer, *_: Any) -> None:
        updates.append(sketch(new.detach() - old for new, old in zip(parameters_of(optimizer), before, strict=True)))

    with register_optimizer_step_pre_hook(replace), register_optimizer_step_post_hook(record):
        yield updates


def make_seeded_run(spec: TrainingSpec, packed: PackedSet) -> None:
    """Write a finished run whose weights are seeded noise, independent of the trainer and of the initialization."""
    path = packed.layout.weights(spec.experiment, spec.split, spec.seed)
    train(spec, packed.root, path.parent, 0)
    state, metadata = load_weights(path)
    random = np.random.RandomState(2)
    for name, tensor in sorted(state.items()):
        if name.endswith("weight") and tensor.ndim > 1:
            tensor.copy_(torch.from_numpy(random.normal(0, (2 / tensor[0].numel()) ** 0.5, tensor.shape)))
        elif name.endswith(("weight", "running_var")):
            tensor.copy_(torch.from_numpy(random.uniform(0.5, 1.0, tensor.shape)))
        elif name.endswith(("bias", "running_mean")):
            tensor.copy_(torch.from_numpy(random.normal(0, 0.02, tensor.shape)))
    save_weights(path, state, metadata)


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    packed = make_packed_set(tmp_path_factory.mktemp("golden"), num_train=8, num_validation=4, lengths=(12, 15))
    measure_strengths(packed)
    return packed


@pytest.fixture(scope="module")
def boxes(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    return make_packed_boxes(tmp_path_factory.mktemp("golden_boxes"), num_train=4, num_validation=2)


@pytest.fixture(scope="module")
def teacher(packed: PackedSet) -> TrainingSpec:
    spec = tiny_teacher(packed, model=UNGATED, recipe={"steps": 1})
    make_seeded_run(spec, packed)
    return spec


# `make lock` also runs the slow cases.
@pytest.mark.parametrize("case", slow_except(OBJECTIVES, OBJECTIVES.keys() - DISTILLATION_VARIANTS))
def test_losses_and_gradients_at_fixed_weights(case, packed, boxes, teacher, tmp_path):
    objective = OBJECTIVES[case]
    # MoDist's first loss is zero, because its memory bank is empty.
    changes = {"objective": objective, "recipe": {"steps": 3 if case == "modist" else 2}, "motion": "exact"}
    if objective["name"] == "distillation":
        changes["teacher"] = teacher
    if case == "modist":
        # Color jitter truncates to uint8, which turns a rounding error into a gray level. It has its own record.
        changes["recipe"]["sampling"] = {"num_frames": 4, "stride": 2, "crop": 32, "short_side": [36, 40]}
    if case == "classification_r2plus1d":
        changes["model"] = RESNET
    data = boxes if case == "detection" else packed
    spec = {"modist": tiny_modist, "detection": tiny_detector}.get(case, tiny_training)(data, **changes)
    with fixed_weights() as gradients:
        train(spec, data.root, tmp_path, 0)
    output = {"loss": [json.loads(line)["total"] for line in (tmp_path / "metrics.jsonl").read_text().splitlines()]}
    output |= {f"gradients {step}": values for step, values in enumerate(gradients)}
    check_golden("train", case, output, loss=1e-4, gradients=5e-3)


@pytest.mark.parametrize("case", UPDATES)
def test_optimizer_updates_at_fixed_gradients(case, packed, tmp_path):
    with fixed_gradients() as updates:
        train(tiny_training(packed, model=RESNET, recipe={"steps": 4, **UPDATES[case]}), packed.root, tmp_path, 0)
    state, _ = load_weights(tmp_path / "weights.safetensors")
    output = {f"update {step}": values for step, values in enumerate(updates)}
    for suffix in ("weight", "bias", "running_mean", "running_var"):
        output[f"saved {suffix}"] = sketch(state[name] for name in sorted(state) if name.endswith(suffix))
    check_golden("train", case, output, update=1e-4, saved=1e-4)


def test_color_jitter():
    random = np.random.default_rng(0)
    colors = torch.tensor([sample_colors(random, Colors(**MODIST_COLORS)) for _ in range(16)])
    clips = torch.from_numpy(moving_waves(32, 16, 16)).reshape(16, 2, 16, 16, 3)
    change = augment_colors(clips, colors).double() - clips
    check_golden("train", "color_jitter", {"change": sketch([change])}, change=0.02)


# evaluate

PROTOCOLS = {
    "three_crops": EvalConfig(num_clips=2, num_crops=3),
    "all_frames_flow": EvalConfig(num_clips="all_frames", reverse=True),
    "detection": EvalConfig(num_clips="all_frames"),
}


@pytest.mark.parametrize("case", PROTOCOLS)
def test_evaluate(case, packed, boxes, teacher, tmp_path):
    data, task = (boxes, "detection") if case == "detection" else (packed, "classification")
    training = teacher
    if case != "all_frames_flow":
        recipe = {"steps": 1}
        training = (
            tiny_detector(data, recipe=recipe) if data is boxes else tiny_training(data, model=RESNET, recipe=recipe)
        )
        make_seeded_run(training, data)
    spec = EvaluationSpec(task=task, training=training, protocol_name=case, protocol=PROTOCOLS[case])
    output = float_metrics(evaluate(spec, data.root, tmp_path, 0))
    with h5py.File(tmp_path / "scores.h5") as file:
        scores = file["boxes/scores" if case == "detection" else "clips/logits"][:]
    # Most of a score is the same for all clips, which would hide a change of the input.
    output |= {"scores": sketch([scores]), "centered": sketch([scores - scores.mean(axis=0)])}
    check_golden("evaluate", case, output, metric=1e-4, scores=1e-4, centered=1e-3)


# ensemble, features, retrieve, report, propose

TWO_CLIPS: dict[str, Any] = {"protocol_name": "two_clips", "protocol": EvalConfig(num_clips=2)}


@pytest.fixture(scope="module")
def evaluated(packed: PackedSet, teacher: TrainingSpec) -> list[TrainingSpec]:
    """Evaluate an RGB and a flow network with seeded weights."""
    baseline = tiny_training(packed, experiment="baseline", model=RESNET, recipe={"steps": 1})
    make_seeded_run(baseline, packed)
    for training in (baseline, teacher):
        folder = packed.layout.evaluation(training.experiment, "1", str(training.seed), "two_clips")
        evaluate(EvaluationSpec(training=training, **TWO_CLIPS), packed.root, folder, 0)
    return [baseline, teacher]


def float_metrics(record: dict[str, Any]) -> Output:
    return {f"metric {name}": [value] for name, value in record["metrics"].items() if isinstance(value, float)}


@pytest.mark.parametrize("average", ["scores", "logits"])
def test_ensemble(average, packed, evaluated, tmp_path):
    members = [f"{training.experiment}/1-{training.seed}" for training in evaluated]
    spec = EnsembleSpec(experiment="both", split=1, seed=0, members=members, average=average, **TWO_CLIPS)
    check_golden("ensemble", average, float_metrics(evaluate_ensemble(spec, packed.root, tmp_path)), metric=1e-4)


def test_features(packed, evaluated, tmp_path):
    spec = FeaturesSpec(training=evaluated[0], endpoints=["conv2_x", "conv5_x"], **TWO_CLIPS)
    store_features(spec, packed.root, tmp_path / "features.parquet", 0)
    table = read_table(tmp_path / "features.parquet").to_pydict()
    # t-SNE amplifies rounding errors, so its maps have no record.
    output = {"id": table["id"], "labels": table["labels"]}
    for endpoint in spec.endpoints:
        features = np.array(table[endpoint])
        output[f"features {endpoint}"] = sketch([features])
        output[f"centered {endpoint}"] = sketch([features - features.mean(axis=0)])
    check_golden("features", "endpoints", output, features=1e-4, centered=1e-3)


def test_retrieve(packed, evaluated, tmp_path):
    record = retrieve(EvaluationSpec(training=evaluated[0], **TWO_CLIPS), packed.root, tmp_path / "retrieval.json", 0)
    sizes = {name: record[name] for name in ("num_queries", "num_gallery", "num_features")}
    check_golden("retrieve", "two_clips", sizes | float_metrics(record), metric=1e-4)


@pytest.mark.slow
def test_report(packed, evaluated, tmp_path):
    """Record the accuracies and intervals in the report's tables, but not its wording or plots."""
    experiments = [
        ReportedExperiment(
            name=training.experiment,
            description="",
            stage=training.stage,
            dataset=packed.name,
            modality=training.modality,
            splits=[1],
            seeds=[training.seed],
            protocols=["two_clips"],
        )
        for training in evaluated
    ]
    pair = (experiments[0].name, experiments[1].name)
    spec = ReportSpec(name="golden", title="Golden", experiments=experiments, compare=[pair])
    write_report(spec, packed.root, tmp_path / "report.html")
    results, _, differences, *_ = re.findall(r"<table\b.*?</table>", (tmp_path / "report.html").read_text(), re.DOTALL)
    text = re.sub(r"<[^>]+>", " ", results + differences)
    percentages = sorted({float(number) for number in re.findall(r"\b\d+\.\d\b", text)})
    assert percentages
    check_golden("report", "tables", {"percentages": percentages}, percentages=2e-3)


def test_propose(boxes, tmp_path):
    settings = JitteredBoxes(source="jittered", shift=0.3)
    spec = ProposalsSpec(dataset=boxes.name, frame_format="short36", name="jittered", proposals=settings, device="cpu")
    frames = boxes.layout.frames(boxes.name, "short36", "000")
    stats = propose(spec, frames, boxes.layout.manifest_folder(boxes.name), tmp_path / "proposals.parquet")
    table = read_table(tmp_path / "proposals.parquet").to_pydict()
    corners = sketch(table[name] for name in ("x1", "y1", "x2", "y2"))
    output = {"id": table["id"], "time": table["time"], "recall": stats["recall"], "corners": corners}
    check_golden("propose", "jittered", output, corners=1e-5)


def test_every_stage_has_a_record():
    stages = {name for name in read_lock()["versions"] if name.isidentifier()}
    assert stages <= {name.partition("/")[0] for name in json.loads(GOLDEN.read_text())}


# generate


@pytest.mark.parametrize(("family", "num_objects"), [("directions", 1), ("trajectories", 1), ("motions", 2)])
def test_generate(family, num_objects, tmp_path):
    config = SyntheticConfig(
        family=family, num_objects=num_objects, num_train=2, num_validation=1, num_frames=6, seed=1
    )
    generate("golden", config, tmp_path / "videos")
    output = {path.name: path.read_text().splitlines() for path in sorted((tmp_path / "videos").glob("*.csv"))}
    for path in sorted(tmp_path.rglob("*.mp4")):
        with av.open(str(path)) as container:
            frames = np.stack([frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)])
        # The codec's noise depends on the CPU, so only the rendered frames below get a tight tolerance.
        pooled = torch.nn.functional.avg_pool2d(torch.from_numpy(frames).permute(0, 3, 1, 2).double(), 8)
        name = path.relative_to(tmp_path)
        output |= {f"shape {name}": frames.shape, f"pixels {name}": sketch([pooled - pooled.mean()])}
    rendered = render(sample_scene(config, "train", 0))
    output["rendered"] = sketch([rendered - rendered.mean()])
    check_golden("generate", family, output, pixels=0.25, rendered=0.02)


# manifest, extract_frames


def moving_waves(num_frames: int, height: int, width: int) -> np.ndarray:
    """Render uint8 RGB frames (T, H, W, 3) of a texture that moves 1.5 px right and 0.5 px up per frame."""
    t, y, x, channel = np.ogrid[:num_frames, :height, :width, :3]
    x, y = x - 1.5 * t, y + 0.5 * t
    waves = np.sin(x / 3 + channel) * np.cos(y / 4) + np.sin((x + 2 * y) / 7 - channel) + 0.3 * np.sin(x - 0.8 * y)
    return np.round(128 + 50 * waves).astype(np.uint8)


@pytest.fixture(scope="module")
def videos(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Write two lossless videos, an unreadable one, and a list that also names a missing one."""
    folder = tmp_path_factory.mktemp("golden_videos")
    for name, (height, width), fps in (("wide", (48, 64), 25), ("tall", (72, 40), 30)):
        planes = moving_waves(10, height, width).transpose(0, 3, 1, 2) // 2 + 64
        source = ["-f", "rawvideo", "-pix_fmt", "yuv444p", "-s", f"{width}x{height}", "-r", str(fps), "-i", "-"]
        command = [ffmpeg_executable(), "-v", "error", *source, "-c:v", "libx264", "-qp", "0", folder / f"{name}.mp4"]
        subprocess.run(command, input=planes.tobytes(), check=True)
    (folder / "broken.mp4").write_bytes(b"not a video")
    (folder / "train.csv").write_text("path,label\nwide.mp4,walk\nbroken.mp4,run\nmissing.mp4,run\n")
    (folder / "validation.csv").write_text("path,label\ntall.mp4,run\n")
    return folder


def make_manifest(videos: Path, root: Path, **options: Any) -> Layout:
    annotations = {subset: str(videos / f"{subset}.csv") for subset in ("train", "validation")}
    dataset = DatasetConfig(
        format="table", annotations=annotations, videos=[str(videos)], max_reject_fraction=0.9, **options
    )
    build_manifest(ManifestSpec(name="golden", dataset=dataset), Layout(root).manifest_folder("golden"), 1)
    return Layout(root)


def describe_shard(path: Path, colorspace: str) -> Output:
    """Describe each video of a shard by its shape, its JPEG bytes and its pixels."""
    shard = Shard(path)
    output: Output = {"rejected": sorted(shard.rejected)}
    for index, video in enumerate(shard.videos):
        jpegs = shard.read(index, 0, video.num_frames)
        output[f"shape {video.id}"] = [video.num_frames, video.height, video.width, video.fps]
        output[f"bytes {video.id}"] = [sum(map(len, jpegs))]
        output[f"pixels {video.id}"] = sketch(simplejpeg.decode_jpeg(jpeg, colorspace) - 128.0 for jpeg in jpegs)
    shard.close()
    return output


@pytest.mark.parametrize("probe", ["headers", "decode"])
def test_manifest(probe, videos, tmp_path):
    layout = make_manifest(videos, tmp_path, probe=probe, num_shards=4)
    columns = ["id", "labels", "subset_1", "shard", "status", "group", "num_frames", "fps", "height", "width"]
    output = read_table(layout.manifest("golden")).select(columns).to_pydict()
    check_golden("manifest", probe, output | {"classes": json.loads(layout.summary("golden").read_text())["classes"]})


@pytest.mark.parametrize(("case", "fps"), [("native_fps", None), ("resampled", 10.0)])
def test_extract_frames(case, fps, videos, tmp_path):
    # The manifest only lists the files here: this stage decodes them itself.
    layout = make_manifest(videos, tmp_path, num_shards=1)
    frames = FrameFormat(short_side=32, fps=fps)
    spec = FramesSpec(dataset="golden", frame_format="small", frames=frames, on_decode_error="reject")
    extract_frames(spec, layout.shard_list("golden", "000"), tmp_path / "frames.h5", 1, 0.0)
    check_golden("extract_frames", case, describe_shard(tmp_path / "frames.h5", "RGB"), bytes=0.01, pixels=0.02)


# time_inference


def test_time_inference(videos, tmp_path, monkeypatch):
    """Record the work that is timed, with a clock that counts the computed flow fields instead of seconds."""
    layout = small_tree.make_tree(tmp_path / "output", num_videos=4, motion=True)
    video = str(videos / "wide.mp4")
    for path in layout.shard_list("tiny", "000").parent.glob("*.json"):
        write_shard_list(path, "tiny", path.stem, [{"id": row["id"], "path": video} for row in read_shard_list(path)])

    evaluations = []
    for modality in ("rgb", "flow"):
        training = small_tree.with_tiny_model(small_tree.training_spec(modality, modality))
        training = training.model_copy(update={"motion_kind": Motion(method="farneback")})
        small_tree.make_run(layout, training)
        evaluations.append(EvaluationSpec(training=training, **TWO_CLIPS))
        evaluate(evaluations[-1], layout.root, layout.evaluation(*evaluations[-1].path_parts), 0)

    farneback = Mock(wraps=cv2.calcOpticalFlowFarneback)
    monkeypatch.setattr(cv2, "calcOpticalFlowFarneback", farneback)
    monkeypatch.setattr(timing, "cpu_seconds", lambda: farneback.call_count)
    frames = FramesSpec(dataset="tiny", frame_format="small", frames=FrameFormat(short_side=32), on_decode_error="keep")
    spec = TimingSpec(evaluations=evaluations, frames={"small": frames})
    networks = timing.time_inference(spec, layout.root)["networks"]

    assert networks["flow"]["seconds"] > networks["rgb"]["seconds"] == 0
    check_golden("time_inference", "flow_fields", {name: network["seconds"] for name, network in networks.items()})


# extract_motion, motion_strength

MOTIONS = {
    "farneback": Motion(method="farneback", frame_offset=2, bound=4.0),
    "flow_edges": Motion(method="flow_edges", frame_offset=-2, bound=1.0, parameters={"source": "farneback"}),
    "frame_difference": Motion(method="frame_difference", frame_offset=-1, bound=255.0),
}


def extract_waves_motion(motion: Motion, height: int, width: int, folder: Path) -> Path:
    """Run the stage on four frames whose left half moves, and return the shard."""
    frames = moving_waves(4, height, width)
    # A static right half gives the flow an edge.
    frames[:, :, width // 2 :] = frames[0, :, width // 2 :]
    with ShardPart(folder / "frames.h5", "test") as part:
        part.append("waves", [simplejpeg.encode_jpeg(frame, 95) for frame in frames], height, width, 25.0)
        part.finish({"digest": "test", "parameters": {}}, ["waves"])
    spec = MotionSpec(dataset="golden", frame_format="small", motion="golden", motion_kind=motion, device="cpu")
    extract_motion(spec, folder / "frames.h5", folder / "motion.h5", 1, 0.0)
    return folder / "motion.h5"


@pytest.mark.parametrize("case", [*MOTIONS, pytest.param("raft", marks=pytest.mark.media)])
def test_extract_motion(case, weights, tmp_path):
    height, width = (128, 136) if case == "raft" else (48, 64)
    raft = {"model": "small", "weights": str(weights / "raft-small.pth")}
    motion = MOTIONS.get(case) or Motion(method="raft", bound=4.0, parameters=raft)
    shard = extract_waves_motion(motion, height, width, tmp_path)
    check_golden("extract_motion", case, describe_shard(shard, "GRAY"), bytes=0.02, pixels=0.02)


def tvl1_medians(folder: Path, **parameters: Any) -> Output:
    """Describe TV-L1's stored flow by the median of each column of each frame and channel, away from the borders.

    Where a pixel has no match, TV-L1 is chaotic: a change in the last bit of a parameter moves 1 to 3% of the vectors
    here, by up to 7 px. The approximate reciprocals that Numba's fastmath may use differ between CPUs by as much.
    """
    folder.mkdir()
    shard = Shard(extract_waves_motion(Motion(method="tvl1", bound=4.0, parameters=parameters), 48, 64, folder))
    images = np.stack([simplejpeg.decode_jpeg(jpeg, "GRAY") for jpeg in shard.read(0, 0, 4)])
    shard.close()
    flow = images.reshape(4, 2, 48, 64) - 128.0
    return {"medians": sketch([np.median(flow[:, :, 8:-8, 8:-8], axis=2)])}


def test_tvl1(tmp_path):
    output = tvl1_medians(tmp_path / "default")
    # Medians hardly react to the parameters, so those are recorded too.
    defaults = {"parameters": TVL1Parameters().model_dump(), "iterations": iteration_bounds(TVL1Parameters())}
    check_golden("extract_motion", "tvl1", output | defaults, medians=0.02)
    # Errors as large as another CPU's use at most half of the tolerance.
    for number in range(1, 5):
        perturbed = tvl1_medians(tmp_path / str(number), tau=0.25 * (1 - number * 1e-6))
        assert not differing_keys(perturbed, output, {"medians": 0.01})


def test_tvl1_before_it_amplifies_rounding():
    """Compare every vector after a few iterations, which pass through all of the solver's steps."""

    def solve(**changes: Any) -> Output:
        solver = TVL1(48, 64, TVL1Parameters(**{"num_scales": 2, "num_warps": 2, "iterations": 3, **changes}))
        first, second = (solver.pyramid(frame) for frame in moving_waves(2, 48, 64)[..., 0])
        return {"flow": sketch([solver.flow(first, second)])}

    check_golden("extract_motion", "tvl1_few_iterations", solve(), flow=1e-3)
    assert not differing_keys(solve(tau=0.25 * (1 - 1e-6), theta=0.3 * (1 + 1e-6)), solve(), {"flow": 1e-4})
    for changes in ({"theta": 0.31}, {"median_size": 1}, {"iterations": 4}):
        assert differing_keys(solve(**changes), solve(), {"flow": 1e-3})


def test_motion_strength(packed):
    table = read_table(packed.layout.strength(packed.name, "short36", "exact", "000")).to_pydict()
    check_golden("motion_strength", "flow", {"id": table["id"], "strength": sketch(table["strength"])}, strength=1e-4)


# embed, fuse


@pytest.mark.parametrize("case", ["clips", pytest.param("recordings", marks=pytest.mark.events)])
def test_embed(case, tmp_path):
    video = write_video(tmp_path / "square.mp4", square_frames("rise", 0))
    if case == "clips":
        extract_features(motion_spec(tmp_path, [video], EncoderOptions()), 1)
    else:
        from flowdistill.events.config import WindowOptions
        from flowdistill.events.embed import WindowEmbedder

        extract_features(motion_spec(tmp_path, [video], WindowOptions(window=1.0)), 1, WindowEmbedder)
    (path,) = tmp_path.rglob("*.npz")
    with np.load(path) as arrays:
        output = {f"features {name}": sketch([arrays[name]]) for name in arrays.files if "." in name}
    # The signed square root of a Fisher vector amplifies rounding near 0.
    check_golden("embed", case, output, features=0.1)


@pytest.mark.parametrize("case", ["single_label", "multi_label"])
def test_fuse(case):
    random = np.random.RandomState(0)
    present = random.rand(60, 3) < 0.4 if case == "multi_label" else np.eye(3, dtype=bool)[random.randint(3, size=60)]
    source = SyntheticFeatures(present, {"motion.plain": (40, 2.0), "appearance.global": (10, 1.5)})
    validation = cross_validate(present, source)
    results = summarize(validation)
    output = {
        "probabilities": sketch([validation.predict().probabilities]),
        "weights": list(results.weights.values()),
        "interval": results.gain["interval"],
    }
    check_golden("fuse", case, output, probabilities=0.01, weights=0.01, interval=0.01)


@pytest.mark.events
def test_fuse_recordings(tmp_path):
    import synthetic_recordings

    fitted = synthetic_recordings.fit(tmp_path, synthetic_recordings.events("one.mp4"))
    output = {
        "probabilities": sketch(timeline.probabilities.ravel() for timeline in fitted.predictions),
        "transitions": sketch([fitted.tensors["hmm.transitions"]]),
        "metrics": [fitted.results.models["timeline"][name] for name in ("f1_50", "accuracy")],
    }
    check_golden("fuse", "recordings", output, probabilities=0.05, transitions=1e-4, metrics=0.01)
