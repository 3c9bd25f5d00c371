"""Compute Grad-CAM maps on a few validation videos for the report."""

from collections import Counter
from pathlib import Path

from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.records import content_digest
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.config.job_specs import EvaluationSpec
from pipeline_lib.data.loading.index import ClipIndex
from pipeline_lib.evaluation.evaluate import load_evaluator
from pipeline_lib.evaluation.stage_modules import gradcam_modules
from pipeline_lib.inference.gradcam.compute import grad_cam
from pipeline_lib.inference.gradcam.maps import GradCamVideo, read_gradcams, write_gradcams

NUM_VIDEOS = 4
"""Number of videos. They are the same ones as in the report's motion gallery."""
NUM_MOMENTS = 4


def one_of_each_class(index: ClipIndex, count: int) -> list[int]:
    """Return the rows of at most ``count`` videos, round-robin over the classes in name order."""
    turns: Counter[str] = Counter()
    order = []
    for row, labels in enumerate(index.labels):
        name = ", ".join(index.classes[label] for label in labels)
        order.append((turns[name], name, row))
        turns[name] += 1
    return [row for _, _, row in sorted(order)[:count]]


def explain(
    specification: EvaluationSpec, root: Path, output: Path, num_workers: int | None = None
) -> list[GradCamVideo]:
    """Write a run's ``gradcam.json``, with maps for the predicted class on each video's central clip.

    The choice of videos depends only on the subset, so all models are shown on the same ones and none is cherry-picked.
    ``output`` is the file to write. The other arguments are as in ``evaluate``.

    Raises:
        UserError: If an input is missing or unreadable, or the model has no classifier.
    """
    training = specification.training
    modules = gradcam_modules(training.model.name, specification.task)
    with Stage("explain", modules, output, root=root) as stage:
        run = load_evaluator(specification, root, num_workers)
        index = run.index(specification.protocol.subset)
        parameters = run.parameters(videos=index) | {"count": NUM_VIDEOS, "moments": NUM_MOMENTS}
        if stage.reuse(parameters, run.inputs(index), run.versions()):
            return read_gradcams(output)
        middle = specification.protocol.model_copy(
            update={"num_clips": 1, "num_crops": 1, "min_frames": None, "max_frames": None}
        )
        cam_videos = []
        rows = one_of_each_class(index, NUM_VIDEOS)
        with Progress(f"explain {training.experiment}", len(rows), "videos") as progress:
            for row in rows:
                cam = grad_cam(run.trained, index, middle, row=row).only(NUM_MOMENTS)
                labels = tuple(index.classes[label] for label in index.labels[row])
                cam_videos.append(GradCamVideo(index.ids[row], labels, cam))
                progress.advance()
        record = run.names() | {"manifest": content_digest(run.summary), "provenance": stage.record}
        write_gradcams(output, cam_videos, record)
        stage.finish({"videos": len(cam_videos)})
    return cam_videos
