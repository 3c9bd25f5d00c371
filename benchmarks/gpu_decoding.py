"""Clips per second that the GPU decodes (hardware.decode_on_gpu), against one core of the loader's processes.

The same random clips of real videos, as S3D-G takes them: 64 frames of short side 256, resized to 256 × 256, a crop of
224 × 224. The conditions say how far the pixels differ. Without a GPU torchvision decodes on the CPU, which shows that
everything else works and says nothing of a GPU's speed.
"""

import argparse
import tempfile
import time
from pathlib import Path

import numpy as np
import torch
from common import emit, say
from loader import CROP, MEDIA, NUM_FRAMES, pack, rate

from pipeline_lib.data.loading.decoding import EncodedClips, decode_frames, decoded, read_encoded
from pipeline_lib.data.loading.sampling import ClipRequest, latest_start
from pipeline_lib.data.video.shards import Shard

BATCH = 8


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=8.0, help="measured time of each")
    options = parser.parse_args()
    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    with tempfile.TemporaryDirectory() as folder:
        sources = sorted(path for path in (MEDIA / "clips").iterdir() if path.suffix in (".mp4", ".mkv", ".webm"))
        pack(sources, Path(folder) / "000.h5")
        shard = Shard(Path(folder) / "000.h5")
        long = [video for video in shard.videos if video.num_frames > NUM_FRAMES]
        random = np.random.default_rng(0)
        chosen = [long[int(number)] for number in random.integers(len(long), size=BATCH)]
        starts = [int(random.integers(latest_start(NUM_FRAMES, 1, video.num_frames) + 1)) for video in chosen]
        requests = [ClipRequest(0, start, NUM_FRAMES, CROP, None, resize=(256, 256)) for start in starts]
        clips = [
            read_encoded(shard, video.first_frame, video.num_frames, [request])[0]
            for video, request in zip(chosen, requests, strict=True)
        ]
        encoded = EncodedClips(BATCH, NUM_FRAMES, (CROP, CROP))
        for place, (video, clip, request) in enumerate(zip(chosen, clips, requests, strict=True)):
            encoded.add([place], [clip], [request], (video.height, video.width), video.id)
        batch = encoded.tensors("rgb")
        out = np.empty((BATCH, NUM_FRAMES, CROP, CROP, 3), dtype=np.uint8)

        def on_a_core(place: int, _: int) -> None:
            decode_frames([clips[place]], [requests[place]], [out[place]], "clip")

        reference = rate(on_a_core, [(place, 0) for place in range(BATCH)], options.seconds)
        say(f"one core: {reference:.2f} clips/s")
        found = decoded(batch, device)["rgb"].cpu().numpy()
        difference = np.abs(found.astype(np.int16) - out)
        count, begin = 0, time.perf_counter()
        while time.perf_counter() - begin < options.seconds:
            # Reading a value waits for the device.
            decoded(batch, device)["rgb"][-1, -1, -1, -1, -1].item()
            count += BATCH
        value = count / (time.perf_counter() - begin)
        say(f"{device.type}: {value:.2f} clips/s")
    conditions = {
        "device": device.type,
        "frames": NUM_FRAMES,
        "batch": BATCH,
        "levels_apart": {"mean": round(float(difference.mean()), 3), "largest": int(difference.max())},
    }
    emit("gpu_decoding_clips_per_second", round(value, 2), "clips/s", round(reference, 2), conditions=conditions)


if __name__ == "__main__":
    main()
