"""Request a student's clips at the size and the stride that its teacher was trained on."""

from dataclasses import replace

from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.sampling import ClipRequest, StoredVideo, clip_stride, latest_start


def resampled_request(request: ClipRequest, video: StoredVideo, sampling: SamplingConfig) -> ClipRequest:
    """Return a request for the same time window and crop, at the size and the stride of another recipe.

    Args:
        request: A training clip.
        video: The video of the clip.
        sampling: The other recipe, such as that of a teacher. Its clips must cover a window of the same length.
    """
    zoom = sampling.crop / request.crop
    resize = request.resize and (round(zoom * request.resize[0]), round(zoom * request.resize[1]))
    short_side = request.short_side and round(zoom * request.short_side)
    request = replace(
        request, crop=sampling.crop, resize=resize, short_side=short_side, interpolate=sampling.interpolate
    )
    if sampling.num_frames == request.num_frames:
        return request

    stride = clip_stride(sampling, video)
    # With a smaller stride, the last frame comes a little later, and must not fall past the end of the video.
    start = min(request.start, latest_start(sampling.num_frames, stride, video.num_frames, sampling.interpolate))
    return replace(request, start=start, num_frames=sampling.num_frames, stride=stride)
