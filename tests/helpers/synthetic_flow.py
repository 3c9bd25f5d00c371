"""The ground-truth flow of a synthetic video, with a mask of the points that stay visible."""

import cv2
import numpy as np
import numpy.typing as npt

from pipeline_lib.synthetic.objects import Doubles, Floats
from pipeline_lib.synthetic.videos import Scene, layers


def opacities(scene: Scene, frame: int) -> list[Floats]:
    """Return each object's (H, W) alpha mask in a frame, ignoring occlusion."""
    alphas = [np.zeros((scene.height, scene.width), np.float32) for _ in scene.objects]
    for number, _, rgba in layers(scene, frame):
        alphas[number] = np.maximum(alphas[number], rgba[..., 3])
    return alphas


def displacement(scene: Scene, frame: int) -> Doubles:
    """Compute the flow from one frame to the next, including pixels that become occluded.

    Returns:
        (H, W, 2) flow as u (right) and v (down) in pixels, in display orientation.
    """
    flow = np.empty((scene.height, scene.width, 2))
    flow[:] = scene.camera[frame + 1] - scene.camera[frame]
    for number, center, rgba in layers(scene, frame):
        trajectory = scene.objects[number].pose
        growth = trajectory.radius[frame + 1] / trajectory.radius[frame]
        turn = trajectory.angle[frame + 1] - trajectory.angle[frame]
        cos = growth * np.cos(turn)
        sin = growth * np.sin(turn)
        track = np.column_stack([trajectory.x, trajectory.y]) + scene.camera
        step = track[frame + 1] - track[frame]
        rows, columns = np.nonzero(rgba[..., 3] >= 0.5)
        x = columns - center[0]
        y = rows - center[1]
        flow[rows, columns, 0] = step[0] + cos * x - sin * y - x
        flow[rows, columns, 1] = step[1] + sin * x + cos * y - y
    return flow


def true_flow(scene: Scene) -> tuple[Floats, npt.NDArray[np.bool_]]:
    """Compute the ground-truth forward flow of a video.

    Returns:
        float32 (T − 1, H, W, 2) flow as u (right) and v (down) in pixels, in display orientation, and a bool (T − 1, H,
        W) mask of the points that are visible in both frames.
    """
    rows, columns = np.mgrid[0 : scene.height, 0 : scene.width].astype(np.float64)
    flow = np.empty((scene.num_frames - 1, scene.height, scene.width, 2), dtype=np.float32)
    valid = np.empty(flow.shape[:3], dtype=np.bool_)
    alphas = [opacities(scene, frame) for frame in range(scene.num_frames)]
    zeros = np.zeros((scene.height, scene.width), np.float32)
    for frame in range(scene.num_frames - 1):
        frame_flow = displacement(scene, frame)
        instance_ids = np.zeros((scene.height, scene.width), np.int64)
        for object_id, alpha in enumerate(alphas[frame], 1):
            instance_ids[alpha >= 0.5] = object_id
        target_x, target_y = columns + frame_flow[..., 0], rows + frame_flow[..., 1]
        valid[frame] = (
            (target_x >= 0) & (target_x <= scene.width - 1) & (target_y >= 0) & (target_y <= scene.height - 1)
        )
        if scene.present[frame] != scene.present[frame + 1]:
            valid[frame] &= instance_ids == 0
        target_xy = target_x.astype(np.float32), target_y.astype(np.float32)
        for object_id in range(len(scene.objects) + 1):
            occluder_alpha = np.max([zeros, *alphas[frame + 1][object_id:]], axis=0)
            occluded = cv2.remap(occluder_alpha, *target_xy, cv2.INTER_LINEAR) >= 0.5
            valid[frame] &= (instance_ids != object_id) | ~occluded
        flow[frame] = frame_flow
    return flow, valid
