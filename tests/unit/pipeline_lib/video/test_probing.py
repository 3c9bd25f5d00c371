"""Test the probing of single files, including decoders that hang or crash."""

import gc
import json
import multiprocessing
import re
import subprocess
import sys
from pathlib import Path

import av
import pytest
from hostile_decoder import hostile_probe

from pipeline_lib.video import probe_pool
from pipeline_lib.video.content import file_identity
from pipeline_lib.video.ffmpeg import ffmpeg_executable
from pipeline_lib.video.probe import READING_OPTIONS, Probe, probe_file
from pipeline_lib.video.probe_pool import ProbeCache, probe_each


def _make(path: Path, *arguments: str, seconds: float = 2.0, size: str = "64x48") -> Path:
    source = ["-f", "lavfi", "-i", f"testsrc2=size={size}:rate=25:duration={seconds}"]
    subprocess.run([ffmpeg_executable(), "-v", "error", "-y", *source, *arguments, str(path)], check=True)
    return path


@pytest.mark.media
def test_rotation_is_applied_to_the_size(media: Path) -> None:
    probe = probe_file(media / "broken/video_90.mov", decode=True)
    assert (probe.height, probe.width, probe.num_frames, probe.problem) == (568, 320, 3, "")


@pytest.mark.media
def test_a_container_without_frame_count(media: Path) -> None:
    probe = probe_file(media / "clips/flipping_a_pancake.mkv", decode=True)
    assert (probe.num_frames, probe.fps, probe.problem) == (310, 30.0, "")


@pytest.mark.parametrize("ending", ["mp4", "mkv", "webm", "avi"])
def test_complete_and_truncated_files(tmp_path: Path, ending: str) -> None:
    codec = ["-c:v", "libvpx", "-b:v", "400k"] if ending == "webm" else ["-c:v", "mpeg4", "-q:v", "3"]
    # An MP4 with its index in front still opens when its end is missing.
    path = _make(tmp_path / f"a.{ending}", *codec, "-g", "5", "-movflags", "+faststart", seconds=4)
    whole = probe_file(path, decode=True)
    assert (whole.num_frames, whole.fps, whole.height, whole.width) == (100, 25.0, 48, 64)
    assert whole.problem == ""
    content = path.read_bytes()
    path.write_bytes(content[: len(content) * 6 // 10])
    cut = probe_file(path, decode=True)
    assert cut.problem.startswith("truncated: ") and cut.usable
    assert cut.num_frames is not None and 30 < cut.num_frames < 80
    assert cut.content_digest != whole.content_digest


@pytest.mark.parametrize("ending", ["mp4", "mkv", "flv"])
def test_the_duration_of_a_variable_rate_video_comes_from_its_timestamps(tmp_path: Path, ending: str) -> None:
    # There are 25 frames in the first second, and then one per second.
    rare = ["-vf", "select='lt(t,1)+not(mod(n,25))'", "-fps_mode", "vfr", "-c:v", "libx264"]
    probe = probe_file(_make(tmp_path / f"a.{ending}", *rare, seconds=12), decode=True)
    assert probe.num_frames == 36 and probe.seconds == pytest.approx(11.1, abs=0.3)


def test_trimming_by_an_edit_list_is_not_truncation(tmp_path: Path) -> None:
    source = _make(tmp_path / "a.mp4", "-c:v", "mpeg4", "-g", "50", seconds=4)
    cut = tmp_path / "b.mp4"
    # A stream copy that starts between keyframes contains frames that its edit list hides.
    command = [ffmpeg_executable(), "-v", "error", "-ss", "1.0", "-i", str(source), "-t", "2", "-c", "copy", str(cut)]
    subprocess.run(command, check=True)
    probe = probe_file(cut, decode=True)
    assert probe.problem == "" and probe.num_frames is not None and 49 <= probe.num_frames <= 76


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"", "empty: "),
        (b"<!DOCTYPE html><title>Not found</title>", "not a video: "),
        (b"video unavailable\n" * 20, "not a video: "),
        (b"\xff\xd8\xff\xe0" + bytes(100), "not a video: "),
        (b"\0\0\0\x18ftypisom" + bytes(500), "truncated: "),
        (b"\x1aE\xdf\xa3" + bytes(300), "undecodable: "),
        (bytes(range(256)) * 40, "not a video: "),
    ],
)
def test_files_that_are_not_videos(tmp_path: Path, content: bytes, problem: str) -> None:
    path = tmp_path / "-a:b.mp4"
    path.write_bytes(content)
    for decode in (True, False):
        probe = probe_file(path, decode)
        assert probe.problem.startswith(problem) and not probe.usable
        assert str(tmp_path) not in probe.problem


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [1, 4])
def test_a_hanging_or_crashing_decoder_rejects_only_its_file(num_workers: int) -> None:
    paths = [
        "a",
        "hang1",
        "bb",
        "crash1",
        "exit1",
        "ccc",
        "hang2",
        "crash2",
        "dddd",
        *(f"crash{i}" for i in range(3, 30)),
    ]
    probes = dict(probe_each(paths, num_workers, True, 2.0, hostile_probe))
    assert set(probes) == set(paths)
    assert [probes[path].num_frames for path in ("a", "bb", "ccc", "dddd")] == [1, 2, 3, 4]
    patterns = {"h": r"probing timed out: .*\b2 s", "e": "undecodable: .*status 3", "c": "undecodable: .*signal 6"}
    for path in set(paths) - {"a", "bb", "ccc", "dddd"}:
        assert re.match(patterns[path[0]], probes[path].problem)
    # Probes run in forks. The simulated GPU of an earlier test may still have its spawned process.
    assert all(isinstance(child, multiprocessing.context.SpawnProcess) for child in multiprocessing.active_children())


@pytest.mark.slow
@pytest.mark.parametrize("path", ["long clip", "long folder of frames"])
def test_probing_may_take_longer_than_the_timeout_while_it_progresses(path: str) -> None:
    assert list(probe_each([path], 1, True, 4.0, hostile_probe)) == [(path, Probe(num_frames=len(path)))]


@pytest.mark.parametrize("what", ["stall", "pause"])
def test_a_stalled_file_server_or_suspended_machine_does_not_reject_a_video(tmp_path: Path, what: str) -> None:
    ((_, probe),) = probe_each([str(tmp_path / what)], 1, True, 2.0, hostile_probe)
    assert probe == Probe(num_frames=5)


def test_worker_processes_give_the_same_probes_as_a_direct_call(tmp_path: Path) -> None:
    good, bad = _make(tmp_path / "good.mp4", "-c:v", "mpeg4"), tmp_path / "bad.mp4"
    bad.write_bytes(b"nothing")
    names = [str(good), str(bad), str(tmp_path / "absent.mp4")]
    probes = dict(probe_each(names, 2, True, 30.0))
    assert probes[str(good)] == probe_file(good, True) and probes[str(bad)] == probe_file(bad, True)
    assert probes[names[2]].problem.startswith("missing")


def test_cache_keeps_what_was_stored_before_an_interruption(tmp_path: Path) -> None:
    path = tmp_path / "probes.jsonl"
    probe = Probe(5, 25.0, 48, 64, "abc", "", True)
    script = (
        "import json, os, sys; from pathlib import Path; from pipeline_lib.video import probe, probe_pool\n"
        "cache = probe_pool.ProbeCache(Path(sys.argv[1]), 'code')\n"
        "cache.store('a.mp4', (10, 20), probe.Probe.from_json(json.loads(sys.argv[2]))); os._exit(9)\n"
    )
    subprocess.run([sys.executable, "-c", script, str(path), json.dumps(probe.to_json())])
    assert ProbeCache(path, "code").entries == {"a.mp4": ((10, 20), probe)}
    assert ProbeCache(path, "edited code").entries == {}
    assert not path.exists()


def test_a_file_that_another_process_has_probed_meanwhile_is_not_probed_again(tmp_path: Path) -> None:
    files = {str(tmp_path / name): tmp_path / name for name in ("a.mp4", "b.mp4")}
    for path in files.values():
        path.write_text(path.name)
    cache, other_cache = (ProbeCache(tmp_path / "probes.jsonl", "x") for _ in range(2))
    first, second = files
    other_cache.store(first, file_identity(files[first]), Probe(num_frames=7))

    probes, _ = probe_pool.probe_files(files, cache, 0, decode=True)
    assert probes[first].num_frames == 7 and probes[second].problem.startswith("not a video")
    assert probe_pool.probe_files(files, ProbeCache(tmp_path / "probes.jsonl", "x"), 0, decode=True) == (probes, 2)


@pytest.mark.usefixtures("forked_prober")
def test_probing_does_not_hang_on_a_decoder_in_the_callers_garbage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = _make(tmp_path / "a.mp4", "-c:v", "mpeg4")

    def abandon_threaded_decoder() -> None:
        container = av.open(path, options=READING_OPTIONS)
        container.streams.video[0].codec_context.thread_type = "FRAME"
        container.streams.video[0].codec_context.thread_count = 4
        next(container.decode(video=0))
        cycle = [container]
        cycle.append(cycle)

    def collect_and_probe(path: Path, decode: bool) -> Probe:
        gc.collect()
        return probe_file(path, decode)

    monkeypatch.setattr(probe_pool, "probe_file", collect_and_probe)
    monkeypatch.setattr(probe_pool, "_MAX_TIMEOUT_SECONDS", 15.0)
    gc.disable()
    try:
        abandon_threaded_decoder()
        # A fork has the decoder but not its threads, so freeing it there would wait for them forever.
        probe = probe_pool.probe_safely(str(path), decode=False)
    finally:
        gc.enable()
    assert probe == probe_file(path, decode=False)
