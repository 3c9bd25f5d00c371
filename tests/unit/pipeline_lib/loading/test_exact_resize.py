"""Test ``resize: [h, w]``, which resizes frames to exactly that size in both training and evaluation."""

import av
import cv2
import numpy as np
import pytest
import simplejpeg
import torch
from packed_set import motion_jpeg
from torch.nn import functional

from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.batches import normalize_flow
from pipeline_lib.loading.jpeg import cut, decode_frames, decode_motion
from pipeline_lib.loading.sampling import (
    NUM_UNIFORM,
    ClipRequest,
    StoredVideo,
    crop_corner,
    first_duplicates,
    random_request,
    video_requests,
)

R2PLUS1D = SamplingConfig(num_frames=1, crop=112, resize=(128, 171))
S3DG = SamplingConfig(num_frames=1, crop=224, resize=(256, 256))


def seen_columns(request: ClipRequest, height: int, width: int) -> tuple[float, float]:
    """Return the first and last column of the stored frame that a clip covers, using a horizontal ramp."""
    columns = np.arange(width, dtype=np.float32)
    image = np.zeros((height, width, 3), np.uint8)
    image[..., :] = np.round(255 * columns / (width - 1))[None, :, None]
    encoded = memoryview(simplejpeg.encode_jpeg(image, quality=100, colorsubsampling="444"))
    out = np.empty((1, request.crop, request.crop, 3), np.uint8)
    decode_frames([[encoded]], [request], [out])
    rows = out[0, :, :, 1].astype(np.float64).mean(axis=0) * (width - 1) / 255
    return float(rows[0]), float(rows[-1])


@pytest.mark.parametrize(
    ("sampling", "shape", "fraction"),
    [
        (R2PLUS1D, (180, 320), 112 / 171),
        (R2PLUS1D, (256, 340), 112 / 171),
        (S3DG, (256, 340), 224 / 256),
        (S3DG, (180, 320), 224 / 256),
        # If the aspect ratio is preserved, a 112-pixel crop covers less than half of a 16:9 frame.
        (SamplingConfig(num_frames=1, crop=112, short_side=(128, 128)), (180, 320), 112 / 228),
    ],
)
def test_a_crop_covers_the_expected_fraction_of_the_resized_width(sampling, shape, fraction):
    height, width = shape
    (request,) = video_requests(EvalConfig(num_clips=1), sampling, StoredVideo(0, 10, height, width))
    first, last = seen_columns(request, height, width)
    assert (last - first) / width == pytest.approx(fraction, abs=0.012)
    assert (first + last) / 2 == pytest.approx((width - 1) / 2, abs=2.0)


def test_three_crops_span_the_longer_side_of_the_resized_frame():
    video = StoredVideo(0, 10, 180, 320)
    requests = video_requests(EvalConfig(num_clips=1, num_crops=3), R2PLUS1D, video)
    assert [crop_corner(128, 171, request) for request in requests] == [(8, 0), (8, 30), (8, 59)]
    # A portrait frame is resized to landscape.
    requests = video_requests(EvalConfig(num_clips=1, num_crops=3), R2PLUS1D, StoredVideo(0, 10, 320, 180))
    assert [crop_corner(128, 171, request) for request in requests] == [(8, 0), (8, 30), (8, 59)]
    # If the crop is the whole frame, the three crops are identical.
    requests = video_requests(EvalConfig(num_clips=1, num_crops=3, crop=256), S3DG, video)
    assert first_duplicates(requests, 180, 320) == [0, 0, 0]
    # A larger crop scales up the whole frame.
    (request,) = video_requests(EvalConfig(num_clips=1, crop=256), R2PLUS1D, video)
    assert request.resized(180, 320) == (256, 342)


@pytest.mark.parametrize(("shape", "sampling"), [((180, 320), R2PLUS1D), ((256, 340), S3DG), ((120, 96), R2PLUS1D)])
def test_flow_is_scaled_separately_along_each_axis(shape, sampling):
    height, width = shape
    u, v, bound = 6.0, -3.0, 20.0
    encoded = memoryview(motion_jpeg(np.broadcast_to(np.array([u, v], np.float32), (height, width, 2)), bound))
    (request,) = video_requests(EvalConfig(num_clips=1), sampling, StoredVideo(0, 10, height, width))
    out = np.empty((1, sampling.crop, sampling.crop, 2), np.uint8)
    decode_motion([[encoded]], height, width, [request], [out])
    factors = request.cut(height, width).factors
    flow = bound * normalize_flow(torch.from_numpy(out)[None], torch.tensor([factors], dtype=torch.float32))
    assert sampling.resize is not None
    new_height, new_width = sampling.resize
    # The quantization step is 20 / 127 px.
    assert flow[0, 0].mean().item() == pytest.approx(u * new_width / width, abs=0.1 * new_width / width)
    assert flow[0, 1].mean().item() == pytest.approx(v * new_height / height, abs=0.1 * new_height / height)


def test_random_crops_reach_every_corner_and_random_resized_crops_ignore_the_resize():
    video = StoredVideo(0, 40, 180, 320)
    random = np.random.default_rng(0)
    requests = [random_request(R2PLUS1D, random.random(NUM_UNIFORM), video, 0, -1, True) for _ in range(3000)]
    corners = {crop_corner(*request.resized(180, 320), request) for request in requests}
    assert {top for top, _ in corners} == set(range(17)) and {left for _, left in corners} == set(range(60))
    assert all(request.resized(180, 320) == (128, 171) and request.short_side is None for request in requests)
    # `area` crops from the stored frame, so its rectangles are the same with and without a resize.
    cut = {"num_frames": 1, "crop": 112, "area": (0.3, 1.0)}
    resized, usual = SamplingConfig(resize=(128, 171), **cut), SamplingConfig(short_side=(128, 128), **cut)
    for _ in range(20):
        uniform = random.random(NUM_UNIFORM)
        rectangles = [random_request(one, uniform, video, 0, -1, True).rectangle for one in (resized, usual)]
        assert rectangles[0] == rectangles[1] is not None


def test_size_options_are_mutually_exclusive_and_must_fit_the_crop():
    assert SamplingConfig().short_side == (256, 256) and SamplingConfig().resize is None
    assert SamplingConfig(short_side=None).short_side == (256, 256)
    assert S3DG.short_side is None
    with pytest.raises(ValueError, match=r"resize: \[128, 171\].*short_side"):
        SamplingConfig(crop=112, resize=(128, 171), short_side=(128, 128))
    with pytest.raises(ValueError, match=r"crop: 130.*\[128, 171\]"):
        SamplingConfig(crop=130, resize=(128, 171))
    # Validate in strict mode, as for a configuration file.
    read = SamplingConfig.model_validate_json('{"crop": 112, "resize": [128, 171]}', strict=True)
    assert read.resize == (128, 171)
    assert SamplingConfig.model_validate_json(read.model_dump_json(), strict=True) == read


@pytest.mark.parametrize("width", [300, 256, 171, 128, 100, 40])
def test_downscaling_never_skips_a_column(width):
    """Move a bright column across a black frame."""
    request = ClipRequest(0, 0, 1, 0, None, resize=(8, width), whole=(8, width))
    for column in range(100, 120):
        image = np.zeros((8, 256, 3), np.uint8)
        image[:, column] = 255
        assert cut(image, request).max() > 0, column


@pytest.mark.media
@pytest.mark.parametrize("size", [(256, 256), (224, 298), (128, 171), (100, 133)])
def test_resized_frames_are_close_to_antialiased_bicubic(media, size):
    """Require a PSNR of 36 dB against torch's antialiased bicubic filter. JPEG at quality 75 gives 34 to 40 dB."""
    with av.open(str(sorted((media / "clips").glob("*.mp4"))[0])) as container:
        image = next(container.decode(video=0)).to_ndarray(format="rgb24")
    image = cv2.resize(image, (341, 256), interpolation=cv2.INTER_AREA)
    clip = torch.from_numpy(image).permute(2, 0, 1)[None].float()
    ideal = functional.interpolate(clip, size, mode="bicubic", antialias=True)[0].permute(1, 2, 0).clamp(0, 255)
    actual = cut(image, ClipRequest(0, 0, 1, 0, None, resize=size, whole=size))
    error = np.square(actual - ideal.numpy()).mean()
    assert 10 * np.log10(255**2 / error) > 36


@pytest.mark.media
@pytest.mark.parametrize("shape", [(256, 455), (480, 360), (240, 320)])
def test_strong_downscaling_decodes_at_reduced_size_with_the_same_result(media, shape, monkeypatch):
    with av.open(str(sorted((media / "clips").glob("*.mp4"))[0])) as container:
        image = next(container.decode(video=0)).to_ndarray(format="rgb24")
    encoded = simplejpeg.encode_jpeg(cv2.resize(image, shape[::-1], interpolation=cv2.INTER_AREA), 95)
    # An odd side is rounded to an even one. A shift of half a pixel in 455 is negligible.
    odd = [(0, side % 2) for side in shape]
    stored = np.pad(simplejpeg.decode_jpeg(encoded), [*odd, (0, 0)], mode="edge")
    (request,) = video_requests(EvalConfig(num_clips=1), R2PLUS1D, StoredVideo(0, 10, *shape))
    decoded, original = [], simplejpeg.decode_jpeg

    def noted(*arguments, **options):
        decoded.append(original(*arguments, **options))
        return decoded[-1]

    monkeypatch.setattr(simplejpeg, "decode_jpeg", noted)
    out = np.empty((1, 112, 112, 3), np.uint8)
    decode_frames([[memoryview(encoded)]], [request], [out])
    halved = min(shape) >= 256
    assert (decoded[0].shape[0] <= (shape[0] + 1) // 2) == halved
    whole = functional.interpolate(
        torch.from_numpy(stored).permute(2, 0, 1)[None].float(), (128, 171), mode="bicubic", antialias=True
    )[0]
    top, left = crop_corner(128, 171, request)
    ideal = whole.permute(1, 2, 0).clamp(0, 255)[top : top + 112, left : left + 112].numpy()
    assert 10 * np.log10(255**2 / np.square(out[0] - ideal).mean()) > 36
