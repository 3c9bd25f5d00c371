"""``init``: what it proposes fits what lies in the folder, and what it writes is a configuration."""

import os
import shutil
import subprocess
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from typing import get_args

import av
import numpy as np
import pytest
import yaml

from pipeline_lib.__main__ import main
from pipeline_lib.cli.workflow import Teacher
from pipeline_lib.data.datasets.annotation_files import read_listing
from pipeline_lib.data.datasets.custom import group_of
from pipeline_lib.data.manifest.schema import ListedVideo
from pipeline_lib.data.manifest.source_groups import RULES, recognized
from pipeline_lib.data.video.ffmpeg import ffmpeg_executable
from pipeline_lib.orchestration.autoconfig import scan as own_videos
from pipeline_lib.orchestration.autoconfig.render import name_for, overlay_text
from pipeline_lib.orchestration.autoconfig.scan import DatasetScan, VideoStats, look, measure, motion_quantile
from pipeline_lib.orchestration.autoconfig.suggest import TEACHERS, Machine, propose, suggest_micro_batch_size
from pipeline_lib.orchestration.plan import load_plan, shards_for
from pipeline_lib.utils.errors import UserError

LAPTOP, SERVER = Machine(2, False), Machine(32, True)


def sample(media: Path) -> list[Path]:
    """The twelve shortest-named clips of two gestures, six rounds of each."""
    folder = media / "egogestar" / "videos"
    return [folder / label / f"{label}_{number:02d}.mp4" for label in ("left", "right") for number in range(1, 7)]


@pytest.fixture(scope="module")
def twelve(media: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Twelve clips in two folders."""
    folder = tmp_path_factory.mktemp("own") / "gestures"
    for path in sample(media):
        place = folder / path.parent.name / path.name
        place.parent.mkdir(parents=True, exist_ok=True)
        os.link(path, place) if path.stat().st_dev == folder.stat().st_dev else shutil.copyfile(path, place)
    return folder


@pytest.fixture(scope="module")
def own(twelve: Path) -> DatasetScan:
    return look(twelve)


@pytest.fixture(scope="module")
def measured(own: DatasetScan) -> tuple[VideoStats, list[tuple[Path, float]]]:
    return measure(own, 2)


def lists_of_groups(videos: tuple[ListedVideo, ...]) -> dict[str, set[str]]:
    found = defaultdict(set)
    for video in videos:
        found[video.group or video.id].add(video.subsets[0])
    return found


def lists_of_classes(videos: tuple[ListedVideo, ...]) -> dict[str, set[str]]:
    found = defaultdict(set)
    for video in videos:
        found[video.labels[0]].add(video.subsets[0])
    return found


@pytest.mark.media
@pytest.mark.parametrize(
    ("folder", "num_videos", "num_sources", "said"),
    [
        ("egogestar", 217, 22, "the number at the end"),
        ("surveillance_fights", 224, 31, "column `group`"),
        ("jhmdb/videos", 928, 331, "HMDB51"),
    ],
)
def test_no_source_is_divided_and_both_lists_have_every_class(
    media: Path, folder: str, num_videos: int, num_sources: int, said: str
) -> None:
    own = look(media / folder)
    assert (len(own.videos), own.num_sources) == (num_videos, num_sources)
    assert said in own.grouping
    assert all(len(lists) == 1 for lists in lists_of_groups(own.videos).values())
    assert all(lists == {"train", "validation"} for lists in lists_of_classes(own.videos).values())
    assert 0.1 <= own.count("validation") / num_videos <= 0.35


@pytest.mark.parametrize(
    ("names", "groups"),
    [
        (["Diving/v_Diving_g01_c01", "Diving/v_Diving_g01_c02", "Diving/v_Diving_g02_c01"], 2),
        (["run/person01_run_d1", "run/person01_run_d2", "run/person12_run_d1"], 2),
        (["a/S001C001P003R001A001", "a/S001C002P003R001A001", "a/S001C001P008R001A001"], 2),
        (["a/aBsEiLiNg01_000000_000010", "a/aBsEiLiNg01_000010_000020", "a/pAnCaKe_-03_000000_000010"], 2),
        (["a/lobby_part1", "a/lobby_part2", "a/yard_part1", "a/yard_part2"], 2),
        # A class of one source could not be in both lists; counters say nothing of sources.
        (["a/v_A_g01_c01", "a/v_A_g01_c02"], None),
        (["a/one", "a/two", "a/three"], None),
        (["a/clip001", "a/clip002", "b/clip103", "b/clip104"], None),
        (["a/IMG_0001", "a/IMG_0002", "a/MVI_7", "b/IMG_0003", "b/IMG_0004", "b/MVI_8"], None),
    ],
)
def test_names_tell_their_sources_or_nothing_is_claimed(names: list[str], groups: int | None) -> None:
    videos = [ListedVideo(name, (name.split("/")[0],), ("",), (name,)) for name in names]
    rule = recognized(videos)
    assert (rule is None) == (groups is None)
    if rule is not None:
        assert rule in RULES and len({group_of(name, rule.pattern) for name in names}) == groups


@pytest.mark.slow
@pytest.mark.media
@pytest.mark.parametrize("machine", [LAPTOP, SERVER], ids=["laptop", "server"])
def test_every_number_fits_what_was_measured(
    own: DatasetScan, measured: tuple[VideoStats, list[tuple[Path, float]]], machine: Machine
) -> None:
    found, places = measured
    # Measured again, by reading the files whole with another function.
    for (path, _), frames, short in zip(places, found.num_frames, found.short_sides, strict=True):
        with av.open(str(path)) as container:
            images = [(frame.height, frame.width) for frame in container.decode(video=0)]
        assert (len(images), min(images[0])) == (frames, short)
    seen = motion_quantile(places, 64, None, 2)
    proposal = propose(own, found, lambda side, rate: seen, "flow", "random", machine)
    assert proposal.crop <= proposal.short_side and proposal.crop <= np.quantile(found.short_sides, 0.1)
    assert proposal.fps is None or proposal.fps <= 1.02 * np.quantile(found.rates, 0.1)
    stored = found.seconds * (proposal.fps or found.rates)
    assert proposal.num_frames * proposal.stride <= np.quantile(stored, 0.25)
    assert 1.25 * seen <= proposal.bound < 4 * max(seen, 1)
    assert proposal.batch <= own.count("train") and proposal.num_shards == shards_for(12) == 2
    assert abs(proposal.steps * proposal.batch - proposal.epochs * own.count("train")) <= proposal.batch
    assert proposal.horizontal_flip == "forbidden"


@pytest.mark.parametrize(
    ("sides", "rates", "frames", "expected"),
    [
        (
            [256] * 4,
            [25.0] * 4,
            [250] * 4,
            {"short_side": 256, "fps": None, "num_frames": 64, "stride": 1},
        ),
        ([256] * 4, [60.0] * 4, [600] * 4, {"fps": 30.0, "num_frames": 64, "spacing": "segments"}),
        (
            [256] * 4,
            [25.0] * 4,
            [1500] * 4,
            {"num_frames": 64, "spacing": "stride", "stride": 1, "protocol": "ten_clips"},
        ),
        (
            [120] * 4,
            [10, 30, 30, 30],
            [40, 90, 90, 90],
            {"short_side": 128, "fps": 15.0, "num_frames": 32},
        ),
        ([48] * 4, [25.0] * 4, [12] * 4, {"short_side": 64, "num_frames": 8, "stride": 1, "protocol": "one_clip"}),
    ],
)
def test_sizes_and_rates_follow_the_videos(
    own: DatasetScan, sides: list[int], rates: list[float], frames: list[int], expected: dict[str, object]
) -> None:
    found = VideoStats(np.array(sides), np.array(rates, float), np.array(frames), {})
    proposal = propose(own, found, lambda side, rate: 3.0, "flow", "random", SERVER)
    assert {key: getattr(proposal, key) for key in expected} == expected


@pytest.mark.parametrize(
    ("batch", "num_frames", "crop", "has_small_maps", "expected"),
    [
        (24, 64, 224, True, 6),
        # Not 6 and 2: a batch normalization learns little from two clips.
        (8, 64, 224, True, 4),
        (20, 64, 224, False, 5),
        # Small clips fit all at once, where passes of 6 would take four times as long.
        (24, 16, 224, True, 24),
        (24, 64, 112, True, 24),
        (24, 16, 224, False, 6),
        (4, 64, 224, True, 4),
    ],
)
def test_a_gpu_takes_a_batch_in_few_equal_passes(
    batch: int, num_frames: int, crop: int, has_small_maps: bool, expected: int
) -> None:
    assert suggest_micro_batch_size(batch, num_frames, crop, has_small_maps) == expected


@pytest.mark.slow
@pytest.mark.media
@pytest.mark.parametrize("init_from", ["random", "imagenet", "torchvision/s3d", "torchvision/mvit_v2_s", "slim/s3dg"])
def test_what_is_written_is_a_configuration_that_means_the_same(
    own: DatasetScan,
    measured: tuple[VideoStats, list[tuple[Path, float]]],
    init_from: str,
    repository: Path,
    tmp_path: Path,
) -> None:
    found, _ = measured
    proposal = propose(own, found, lambda side, rate: 3.0, "farneback", init_from, LAPTOP)
    path = tmp_path / "my.yaml"
    path.write_text(overlay_text("gestures", own, found, proposal, LAPTOP, path, repository))
    plan = load_plan(repository, [path])
    assert plan.selected == "gestures" and plan.datasets_behind("gestures") == ["gestures"]
    dataset, student = plan.configuration.datasets["gestures"], plan.run("d3d_gestures")
    assert {video.id: video.subsets for video in read_listing(dataset).videos} == {
        video.id: video.subsets for video in own.videos
    }
    recipe = student.recipe
    sampling = recipe.sampling
    sizes = ("num_frames", "spacing", "stride", "crop")
    assert [getattr(sampling, name) for name in sizes] == [getattr(proposal, name) for name in sizes]
    assert recipe.optimizer.name == ("adamw" if init_from == "random" else "sgd")
    assert (recipe.steps, recipe.global_batch_size, dataset.num_shards) == (proposal.steps, proposal.batch, 2)
    assert student.trained.model.name == proposal.student.name
    assert plan.configuration.motions["gestures_flow"].bound == 4.0
    assert student.teacher is not None and student.teacher.experiment == "teacher_gestures"
    assert set(yaml.safe_load(path.read_text())["targets"]) == {"gestures"}


@pytest.mark.media
def test_many_videos_are_decoded_once(
    own: DatasetScan, measured: tuple[VideoStats, list[tuple[Path, float]]], repository: Path, tmp_path: Path
) -> None:
    found, path = measured[0], tmp_path / "my.yaml"
    many = replace(own, videos=own.videos * 1000)
    for videos, probe in ((own, "decode"), (many, "headers")):
        proposal = propose(videos, found, lambda side, rate: 3.0, "flow", "random", LAPTOP)
        path.write_text(overlay_text("gestures", videos, found, proposal, LAPTOP, path, repository))
        assert load_plan(repository, [path]).configuration.datasets["gestures"].probe == probe


@pytest.mark.slow
@pytest.mark.media
def test_a_file_is_written_once_and_only_replaced_when_that_is_said(
    twelve: Path, repository: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "my.yaml"
    command = ["init", str(twelve), "--output", str(out), "--project", str(repository)]
    out.write_text("mine: edited\n")
    assert main(command) == 2
    assert "--force" in capsys.readouterr().err and out.read_text() == "mine: edited\n"
    assert main([*command, "--force"]) == 0
    printed = capsys.readouterr().out
    assert f"flowdistill run report --configfile {out}" in printed
    assert "The report will be output/report/gestures.html." in printed
    assert load_plan(repository, [out]).datasets_behind("gestures") == ["gestures"]


@pytest.mark.slow
def test_of_parts_of_movies_the_parts_are_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "movies"
    folder.mkdir()
    source = ["-f", "lavfi", "-i", "testsrc=size=96x64:rate=25:duration=60", "-c:v", "mpeg4", "-g", "100"]
    for name in ("a", "b", "c"):
        subprocess.run([ffmpeg_executable(), "-v", "error", *source, str(folder / f"{name}.mp4")], check=True)
    rows = [f"{name}.mp4,{label},{start},{start + 4}" for name in "abc" for label, start in (("x", 10), ("y", 30))]
    (folder / "list.csv").write_text("\n".join(["path,label,start,end", *rows, "a.mp4,x,58,70"]) + "\n")
    own = look(folder)
    assert own.num_sources == 3 and own.grouping.startswith("the file that they are parts of")
    found, places = measure(own, 1)
    assert sorted(found.seconds) == [2.0, *[4.0] * 6]
    assert {start for _, start in places} == {10.0, 30.0, 58.0}
    assert propose(own, found, lambda side, rate: 3.0, "flow", "random", LAPTOP).spacing == "segments"
    # Of a whole movie too only the header is read.
    monkeypatch.setattr(own_videos, "DECODED_SECONDS", 50.0)
    (folder / "list.csv").write_text("path,label\na.mp4,x\nb.mp4,x\nc.mp4,y\n")
    assert measure(look(folder), 1)[0].seconds.tolist() == [60.0] * 3


@pytest.mark.slow
def test_a_video_that_takes_long_to_decode_is_measured_by_its_header(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "movies"
    for name, size, rate in (("x/a", "96x64", 25), ("y/b", "96x64", 25), ("y/large", "4096x4096", 5000)):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        source = ["-f", "lavfi", "-i", f"color=black:size={size}:rate={rate}", "-frames:v", "2", "-c:v", "mpeg4"]
        subprocess.run([ffmpeg_executable(), "-v", "error", *source, str(tmp_path / "seed.mp4"), "-y"], check=True)
        looped = ["-stream_loop", "10000" if name == "y/large" else "20", "-i", str(tmp_path / "seed.mp4")]
        subprocess.run([ffmpeg_executable(), "-v", "error", *looped, "-c", "copy", f"{folder / name}.mp4"], check=True)
    monkeypatch.setattr(own_videos, "SECONDS_PER_VIDEO", 4.0)
    found, _ = measure(look(folder), 2)
    assert found.problems == {} and sorted(found.short_sides) == [64, 64, 4096]


def tree(folder: Path, *names: str) -> Path:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("no video")
    folder.mkdir(exist_ok=True)
    return folder


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "more", "told"),
    [
        ((), (), "there is no video in it"),
        (("one.mp4", "two.mp4"), (), "no class folders"),
        (("walk/one.mp4", "walk/two.mp4"), (), "all 2 videos are of one class (walk)"),
        (
            ("walk/one.mp4", "walk/two.mp4", "run/three.mp4", "run/four.mp4"),
            (),
            "none of the 4 videos that were tried can be used (4 × not a video)",
        ),
        (("walk/one.mp4", "run/two.mp4"), ("--init-from", "torchvision/s3dd"), "torchvision/s3d"),
        (("walk/one.mp4", "run/two.mp4"), ("--init-from", "torchvision/resnet18"), "no such weights"),
        (("walk/one.mp4", "run/two.mp4"), ("--list", "absent.csv"), "absent.csv: there is no such file"),
        (("walk/one.mp4", "run/two.mp4"), ("--name", "demo"), "the configuration has baseline_demo already"),
        (("walk/one.mp4", "run/two.mp4"), ("--name", "my set"), "letters, digits and underscores"),
        (("walk/one.mp4", "run/two.mp4"), ("--name", "2024"), "Begin with a letter"),
        (("walk/one.mp4", "run/two.mp4"), ("--name", "selected"), "the configuration has selected already"),
    ],
)
def test_what_cannot_be_used_is_said_in_a_sentence(
    names: tuple[str, ...],
    more: tuple[str, ...],
    told: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    repository: Path,
) -> None:
    folder, out = tree(tmp_path / "own", *names), tmp_path / "my.yaml"
    assert main(["init", str(folder), "--output", str(out), "--project", str(repository), *more]) == 2
    assert told in capsys.readouterr().err
    assert not out.exists()


def test_a_file_and_an_absent_folder_are_no_folder(tmp_path: Path) -> None:
    (tmp_path / "a.mp4").write_text("")
    with pytest.raises(UserError, match="is a file"):
        look(tmp_path / "a.mp4")
    with pytest.raises(UserError, match="there is no such folder"):
        look(tmp_path / "absent")


def test_a_list_that_is_not_taken_is_named_and_its_reason_told(tmp_path: Path) -> None:
    folder = tree(tmp_path / "own", "one.mp4", "two.mp4")
    table = folder / "list.csv"
    table.write_text("path,label\none.mp4,geh\u00fcbt\ntwo.mp4,walk\n", encoding="cp1252")
    for chosen in (None, table):
        with pytest.raises(UserError, match=r"list\.csv is not in UTF-8\. Save it so"):
            look(folder, chosen)
    table.write_text("file,label\none.mp4,run\ntwo.mp4,walk\n")
    with pytest.raises(UserError, match=r"list\.csv does not list them; --list .*list\.csv says why"):
        look(folder)
    table.write_text("path,label\n")
    with pytest.raises(UserError, match=r"list\.csv: there is no video in this list"):
        look(folder, table)


def test_one_file_in_another_container_changes_no_source(tmp_path: Path) -> None:
    names = [
        f"{label}/v_{label}_g0{group}_c0{clip}.avi"
        for label in ("run", "walk")
        for group in (1, 2, 3)
        for clip in (1, 2)
    ]
    own = look(tree(tmp_path / "own", *names, "run/v_run_g01_c01.mp4"))
    assert "UCF101" in own.grouping and own.num_sources == 6
    assert all(len(lists) == 1 for lists in lists_of_groups(own.videos).values())


def test_a_flawed_list_never_leaves_the_classes_to_the_folders(tmp_path: Path) -> None:
    """The folders are people here."""
    names = [f"{person}/{number}.mp4" for person in ("anna", "ben") for number in range(4)]
    folder = tree(tmp_path / "own", *names)
    table = folder / "labels.csv"
    rows = "".join(f"{name},{'run' if name < 'b' else 'walk'}\n" for name in names)
    for text in (f"Path,Label\n{rows}", f"path,label\n{rows}".replace("/", "\\")):
        table.write_text(text)
        assert look(folder).classes == ["run", "walk"]
    for text, told in (
        (f"path,label\n{rows}".replace("run", "run, fast"), "more cells than columns"),
        (f"path,label\n{rows}".replace("/", "/old/"), "lists videos that are not in"),
    ):
        table.write_text(text)
        with pytest.raises(UserError, match=told):
            look(folder)
    # A table of something else is none of the videos' business.
    table.write_text("filepath,labels\nanna,30\n")
    assert look(folder).classes == ["anna", "ben"]


def test_a_list_without_validation_is_refused(tmp_path: Path) -> None:
    folder = tree(tmp_path / "own", "walk/one.mp4", "run/two.mp4")
    (folder / "list.csv").write_text("path,label,subset\nwalk/one.mp4,walk,train\nrun/two.mp4,run,train\n")
    with pytest.raises(UserError, match=r"list\.csv: no video is for validation"):
        look(folder)


def test_the_list_of_another_folder_is_not_taken(tmp_path: Path) -> None:
    names = [f"{label}/{number}.mp4" for label in ("left", "right") for number in range(4)]
    folder = tree(tmp_path / "gestures", *names)
    rows = "".join(f"{number}.mp4,{'calm' if number % 2 else 'fight'}\n" for number in range(4))
    (tmp_path / "fights.csv").write_text(f"path,label\n{rows}")
    assert look(folder).classes == ["left", "right"]
    # Its own one may say more than the folders do.
    own = "".join(f"{name};{name.partition('/')[0]};{name[-5]}\n" for name in names)
    (tmp_path / "gestures.csv").write_text(f"path;label;group\n{own}")
    assert look(folder).dataset.annotations == {"train": str(tmp_path / "gestures.csv")}
    (tmp_path / "link").symlink_to(tmp_path)
    absolute = "".join(f"{tmp_path}/link/gestures/{name},{name.partition('/')[0]}\n" for name in names)
    (tmp_path / "gestures.csv").write_text(f"path,label\n{absolute}")
    assert len(look(tmp_path / "link" / "gestures").videos) == 8


def test_the_command_offers_the_teachers_that_can_be_proposed() -> None:
    assert set(get_args(Teacher)) == set(TEACHERS)


def test_a_name_is_one_that_the_configuration_takes(tmp_path: Path) -> None:
    assert name_for(tmp_path / "My Clips (2024)", ()) == "my_clips_2024"
    assert name_for(tmp_path / "golf" / "videos", ()) == "golf"
    # The second is how macOS writes the first.
    assert name_for(tmp_path / "Übungen", ()) == name_for(tmp_path / "U\u0308bungen", ()) == "ubungen"
    assert name_for(tmp_path / "demo", {"d3d_demo"}) == "demo_2"
    # YAML takes these for a number and for yes.
    assert name_for(tmp_path / "2024-05-01", ()) == "own_2024_05_01" and name_for(tmp_path / "on", ()) == "own_on"
    assert name_for(tmp_path / "1e3", ()) == "own_1e3"


def test_unequal_videos_need_no_flow_to_be_proposed_for(own: DatasetScan) -> None:
    found = VideoStats(np.array([64]), np.array([25.0]), np.array([20]), {})
    still = propose(own, found, lambda side, rate: 0.0, "flow", "random", replace(LAPTOP, num_cores=1))
    assert still.bound == 4.0 and still.num_threads == 1
