"""Read source videos from object storage, using a real S3 server and a Google Cloud Storage emulator."""

import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import av
import forkserver
import numpy as np
import pandas as pd
import pytest
import urllib3
from s3_server import BUCKET, SECRET_KEY, S3Server
from surroundings import require

from flowdistill.frames.sliding_windows import VideoReader
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig, FrameFormat
from pipeline_lib.config.errors import parsed
from pipeline_lib.config.job_specs import FramesSpec, ManifestSpec
from pipeline_lib.datasets.matching import videos_fingerprint
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.utils import storage
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import StorageError, as_path
from pipeline_lib.video.extract_frames import extract_frames
from pipeline_lib.video.shards import Shard

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1500)]

NUM_VIDEOS = 12
FRAMES = FramesSpec(dataset="own", frame_format="small", frames=FrameFormat(short_side=48), on_decode_error="reject")


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    weed = shutil.which("weed")
    if weed is None:
        require("micromamba")
        prefix = tmp_path_factory.mktemp("seaweedfs") / "environment"
        subprocess.run(["micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", "seaweedfs"], check=True)
        weed = prefix / "bin" / "weed"
    server = S3Server(Path(weed), tmp_path_factory.mktemp("server"))
    with pytest.MonkeyPatch.context() as patch:
        for name, value in server.environment.items():
            patch.setenv(name, value)
        patch.setattr(storage, "_RETRY_SECONDS", (0.1,))
        server.start()
        yield server
        server.kill()


@pytest.fixture(scope="module")
def videos(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Write two classes of MP4s with awkward names and a trailing index, a truncated MP4, and a CSV that omits it."""
    folder = tmp_path_factory.mktemp("videos")
    rows = ["path,label"]
    for index, name in enumerate(["a b", "c+d", "e%20f", "größe", "g#h", "i=j&k", *"lmnopq"]):
        label = ("rise", "fall")[index % 2]
        path = folder / label / f"{name}.mp4"
        path.parent.mkdir(exist_ok=True)
        texture = np.kron(np.random.default_rng(index).integers(0, 256, (16, 16)), np.ones((4, 4))).astype(np.uint8)
        with av.open(str(path), "w") as container:
            stream = container.add_stream("mpeg4", 25, width=64, height=64)
            for time in range(25):
                frame = np.roll(texture, time if label == "fall" else -time, axis=0)
                container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, "gray")))
            container.mux(stream.encode())
        rows.append(f"{label}/{path.name},{label}")
    (folder / "rise/broken.mp4").write_bytes(path.read_bytes()[:2000])
    (folder / "labels.csv").write_text("\n".join(rows))
    return folder


@pytest.fixture(scope="module")
def url(server: S3Server, videos: Path) -> str:
    return server.upload(videos, "my videos")


def build(source: str, root: Path, **keys: Any) -> list[dict[str, Any]]:
    dataset = DatasetConfig(**{"format": "folder", "videos": [source], "num_shards": 1} | keys)
    build_manifest(ManifestSpec(name="own", dataset=dataset), Layout(root).manifest_folder("own"), 1)
    return read_table(Layout(root).manifest("own")).to_pylist()


def extract(root: Path) -> dict[str, str]:
    """Extract the frames, and return each video's digest."""
    extract_frames(FRAMES, Layout(root).shard_list("own", "000"), root / "frames.h5", 1)
    shard = Shard(root / "frames.h5")
    assert not shard.rejected
    return {video.id: video.sha256 for video in shard.videos}


def stats(artifact: Path) -> dict[str, int]:
    return json.loads(Path(f"{artifact}.run.json").read_text())["figures"]


def flowdistill(folder: Path, *words: str, **variables: str) -> "subprocess.CompletedProcess[str]":
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)} | variables
    command = [forkserver.python(), "-m", "flowdistill", *words]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("format", ["folder", "table"])
def test_manifest_and_frames_equal_those_of_local_files(url: str, videos: Path, tmp_path: Path, format: str) -> None:
    rows = {}
    for name, source in (("local", str(videos)), ("remote", url)):
        annotations = {"all": f"{source}/labels.csv"} if format == "table" else {}
        rows[name] = build(f"{source}/", tmp_path / name, format=format, annotations=annotations)
    assert rows["remote"] == [row | {"path": row["path"].replace(str(videos), url)} for row in rows["local"]]
    frames = extract(tmp_path / "remote")
    assert len(frames) == NUM_VIDEOS and frames == extract(tmp_path / "local")


@pytest.fixture
def google_url(videos: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> str:
    require("openssl")
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    options = ["--host=127.0.0.1", f"--port={port}", "--in-memory", f"--default-bucket={BUCKET}"]
    emulator = subprocess.Popen([sys.executable, "-m", "gcp_storage_emulator", "start", *options], cwd=tmp_path)
    request.addfinalizer(emulator.wait)
    request.addfinalizer(emulator.kill)
    # A service account signs its own tokens, so no request goes to Google.
    key = subprocess.check_output(["openssl", "genpkey", "-algorithm", "RSA"], text=True)
    account = {"type": "service_account", "private_key": key, "private_key_id": "1", "client_email": "a@example.com"}
    (tmp_path / "account.json").write_text(json.dumps(account))
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(tmp_path / "account.json"))
    monkeypatch.setenv("CLOUD_STORAGE_EMULATOR_ENDPOINT", f"http://127.0.0.1:{port}")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    upload = f"http://127.0.0.1:{port}/upload/storage/v1/b/{BUCKET}/o?uploadType=media&name=clips/"
    headers = {"Content-Type": "video/mp4"}
    until_it_listens = urllib3.Retry(connect=60, total=60, backoff_factor=0.1, backoff_max=1)
    for path in videos.rglob("*.mp4"):
        name = quote(str(path.relative_to(videos)))
        urllib3.request("POST", upload + name, body=path.read_bytes(), headers=headers, retries=until_it_listens)
    return f"gs://{BUCKET}/clips"


def test_downloads_of_killed_processes_do_not_accumulate(google_url: str, videos: Path, tmp_path: Path) -> None:
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    environment = os.environ | {"TMPDIR": str(temporary)}
    read = f"from pipeline_lib.utils.storage import as_path; as_path('{google_url}/rise/l.mp4').read_bytes()"

    subprocess.run([sys.executable, "-c", f"{read}; import os; os._exit(0)"], env=environment, check=True)
    [leftover] = temporary.rglob("*.mp4")
    assert leftover.read_bytes() == (videos / "rise/l.mp4").read_bytes()

    # Folders that are less than a minute old are not deleted.
    os.utime(leftover.parent, (0, 0))
    subprocess.run([sys.executable, "-c", read], env=environment, check=True)
    assert not list(temporary.rglob("*.mp4"))


def test_google_storage_gives_the_same_frames_as_local_files(google_url: str, videos: Path, tmp_path: Path) -> None:
    build(google_url, tmp_path / "remote")
    build(str(videos), tmp_path / "local")
    frames = extract(tmp_path / "remote")
    assert len(frames) == NUM_VIDEOS and frames == extract(tmp_path / "local")


def test_a_recording_is_read_frame_by_frame(url: str, videos: Path) -> None:
    remote = list(VideoReader(as_path(url) / "rise/l.mp4", 1).frames(25, FRAMES.frames))
    assert len(remote) == 25
    np.testing.assert_array_equal(remote, list(VideoReader(videos / "rise/l.mp4", 1).frames(25, FRAMES.frames)))


def test_a_moved_object_is_noticed_but_not_decoded(server: S3Server, videos: Path, tmp_path: Path) -> None:
    url = server.upload(videos, "edited")
    fingerprint = videos_fingerprint([url])
    build(url, tmp_path)
    assert videos_fingerprint([url]) == fingerprint
    server.client.move(f"{BUCKET}/edited/rise/l.mp4", f"{BUCKET}/edited/fall/l.mp4")
    assert videos_fingerprint([url]) != fingerprint
    assert "fall/l" in {row["id"] for row in build(url, tmp_path)}
    assert stats(Layout(tmp_path).summary("own"))["probed"] == 0
    server.client.delete_file(f"{BUCKET}/edited/fall/l.mp4")
    extract_frames(FRAMES, Layout(tmp_path).shard_list("own", "000"), tmp_path / "frames.h5", 1)
    assert list(Shard(tmp_path / "frames.h5").rejected) == ["fall/l"]


@pytest.mark.parametrize("stage", ["manifest", "frames"])
def test_a_server_that_dies_fails_the_job_and_rejects_no_video(
    server: S3Server, url: str, videos: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stage: str
) -> None:
    if stage == "frames":
        build(url, tmp_path)
    with monkeypatch.context() as patch, pytest.raises(StorageError, match=url):
        # Kill the server as soon as one video is finished.
        patch.setattr(Progress, "advance", lambda *_: server.kill())
        build(url, tmp_path) if stage == "manifest" else extract(tmp_path)
    server.start()
    rows = build(url, tmp_path)
    assert stats(Layout(tmp_path).summary("own"))["cached"] >= 1
    assert [row["id"] for row in rows if row["status"] != "accepted"] == ["rise/broken"]
    build(str(videos), tmp_path / "local")
    assert extract(tmp_path) == extract(tmp_path / "local")
    assert stage == "manifest" or stats(tmp_path / "frames.h5")["videos_resumed"] >= 1


def test_a_short_outage_is_retried(server: S3Server, url: str, videos: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class RestartingClock:
        sleep = staticmethod(lambda _: server.start())

    server.kill()
    monkeypatch.setattr(storage, "time", RestartingClock)
    assert as_path(f"{url}/labels.csv").read_text() == (videos / "labels.csv").read_text()


@pytest.mark.parametrize(
    "source",
    [
        f"s3://key:{SECRET_KEY}@{BUCKET}/videos",
        f"s3://{BUCKET}/a.mp4?X-Amz-Signature={SECRET_KEY}",
        f"https://{BUCKET}.example.com/a.mp4?X-Amz-Signature={SECRET_KEY}",
    ],
)
def test_a_url_with_a_secret_is_refused_without_printing_it(source: str) -> None:
    with pytest.raises(UserError) as caught:
        parsed(DatasetConfig, {"format": "folder", "videos": [source]}, "datasets.own")
    assert SECRET_KEY not in str(caught.value)


def test_fit_and_predict_read_a_bucket(server: S3Server, videos: Path, tmp_path: Path) -> None:
    url = server.upload(videos, "for fit")
    outputs = []

    def run(*words: str, status: int = 0, **variables: str) -> str:
        done = flowdistill(tmp_path, *words, **variables)
        outputs.append(done.stdout + done.stderr)
        assert done.returncode == status and "Traceback" not in outputs[-1], outputs[-1]
        return outputs[-1]

    fit = ("fit", f"{url}/labels.csv", "-o", "run", "--backbone", "none")
    run(*fit)
    assert len(pd.read_csv(tmp_path / "run/held_out.csv")) == NUM_VIDEOS
    server.put(
        "for fit/labels.csv", (videos / "labels.csv").read_bytes().replace(b"rise/l.mp4,rise", b"rise/l.mp4,fall")
    )
    run(*fit)
    assert pd.read_csv(tmp_path / "run/held_out.csv")["label"].value_counts().to_dict() == {"fall": 7, "rise": 5}

    run("predict", "run", f"{url}/fall", "-o", "remote.csv")
    run("predict", "run", str(videos / "fall"), "-o", "local.csv")
    remote = (tmp_path / "remote.csv").read_text()
    assert remote.count(url) >= NUM_VIDEOS / 2
    assert remote.replace(url, str(videos)) == (tmp_path / "local.csv").read_text()

    # A wrong access key fails the command, instead of marking every video as unreadable.
    (tmp_path / "list.txt").write_text(f"{url}/rise/l.mp4\n")
    run("predict", "run", "list.txt", "-o", "denied.csv", status=2, AWS_SECRET_ACCESS_KEY=f"{SECRET_KEY}-wrong")
    assert not (tmp_path / "denied.csv").exists()
    run("fit", f"s3://key:{SECRET_KEY}@{BUCKET}/videos", "-o", "other", status=2)
    written = [path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()]
    assert not any(SECRET_KEY.encode() in content for content in [*written, *map(str.encode, outputs)])
