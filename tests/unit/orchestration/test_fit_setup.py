"""What `flowdistill fit` finds in a folder or CSV, and the config that it writes."""

from pathlib import Path

import av
import numpy as np
import pytest
import simplejpeg
import torch

from pipeline_lib.__main__ import main
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.data.labels.scan import scan_dataset
from pipeline_lib.data.video.extract_frames import crop_to_motion
from pipeline_lib.data.video.in_memory import decode_file, encode_frames
from pipeline_lib.fit.autoconfig import config_text, has_small_subject, is_centered, measure, motion_maps
from pipeline_lib.fit.model import Branch, whole_frames
from pipeline_lib.motion.base import create_method
from pipeline_lib.motion.in_memory import JpegFlow, memory_index
from pipeline_lib.motion.quantize import decode_image
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.utils.errors import UserError


def tree(folder: Path, *names: str) -> Path:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("no video")
    folder.mkdir(exist_ok=True)
    return folder


FOUR = ("walk/1.mp4", "walk/2.mp4", "run/3.mp4", "run/4.mp4")


@pytest.mark.parametrize(
    ("names", "options", "expected"),
    [
        ((), (), "no video"),
        (("one.mp4", "two.mp4"), (), "no class folders"),
        (FOUR[:2], (), "one class (walk)"),
        (FOUR, (), "3 folds"),
        pytest.param(FOUR, ("--folds", "2"), "4 × not a video", marks=pytest.mark.slow),
    ],
)
def test_unusable_videos_give_an_error_and_no_config(
    names: tuple[str, ...], options: tuple[str, ...], expected: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["fit", str(tree(tmp_path / "own", *names)), "-o", str(tmp_path / "run"), *options]) == 2
    assert expected in capsys.readouterr().err
    assert not (tmp_path / "run").exists()


def test_a_foreign_config_is_never_overwritten(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text("output: mine\n")
    assert main(["fit", str(tree(tmp_path / "own", *FOUR)), "-o", str(tmp_path), "--force"]) == 2
    assert (tmp_path / "config.yaml").read_text() == "output: mine\n"


def test_a_csv_finds_its_videos_anywhere_and_may_give_several_labels(tmp_path: Path) -> None:
    videos, table = tree(tmp_path / "videos", *FOUR), tree(tmp_path / "lists") / "labels.csv"
    table.write_text(f"path,label\n../videos/{FOUR[0]},walk\n{videos / FOUR[2]},run\n")
    assert scan_dataset(table).dataset.videos == [str(table.parent), str(videos)]
    table.write_text(f"path,label\n../videos/{FOUR[0]},walk|run\n")
    assert scan_dataset(table).multi_label
    table.write_text("path,label\none.mp4,geh\u00fcbt\n", encoding="cp1252")
    with pytest.raises(UserError, match="UTF-8"):
        scan_dataset(table)


def test_a_flawed_list_never_leaves_the_classes_to_the_folders(tmp_path: Path) -> None:
    """The folders are people here."""
    names = [f"{person}/{number}.mp4" for person in ("anna", "ben") for number in range(4)]
    folder = tree(tmp_path / "own", *names)
    table = folder / "labels.csv"
    rows = "".join(f"{name},{'run' if name < 'b' else 'walk'}\n" for name in names)
    for text in (f"Path,Label\n{rows}", f"path,label\n{rows}".replace("/", "\\")):
        table.write_text(text)
        assert scan_dataset(folder).classes == ["run", "walk"]
    for text, told in (
        (f"path,label\n{rows}".replace("run", "run, fast"), "more cells than columns"),
        (f"path,label\n{rows}".replace("/", "/old/"), "lists videos that are not in"),
    ):
        table.write_text(text)
        with pytest.raises(UserError, match=told):
            scan_dataset(folder)
    # A table of something else is none of the videos' business.
    table.write_text("filepath,labels\nanna,30\n")
    assert scan_dataset(folder).classes == ["anna", "ben"]


def test_the_list_of_another_folder_is_not_taken(tmp_path: Path) -> None:
    names = [f"{label}/{number}.mp4" for label in ("left", "right") for number in range(4)]
    folder = tree(tmp_path / "gestures", *names)
    rows = "".join(f"{number}.mp4,{'calm' if number % 2 else 'fight'}\n" for number in range(4))
    (tmp_path / "fights.csv").write_text(f"path,label\n{rows}")
    assert scan_dataset(folder).classes == ["left", "right"]
    # Its own one may say more than the folders do.
    own = "".join(f"{name};{name.partition('/')[0]};{name[-5]}\n" for name in names)
    (tmp_path / "gestures.csv").write_text(f"path;label;group\n{own}")
    assert scan_dataset(folder).dataset.annotations == {"train": str(tmp_path / "gestures.csv")}
    (tmp_path / "link").symlink_to(tmp_path)
    absolute = "".join(f"{tmp_path}/link/gestures/{name},{name.partition('/')[0]}\n" for name in names)
    (tmp_path / "gestures.csv").write_text(f"path,label\n{absolute}")
    assert len(scan_dataset(tmp_path / "link" / "gestures").videos) == 8


@pytest.mark.slow
@pytest.mark.media
@pytest.mark.parametrize("large", [False, True])
def test_the_config_is_valid_and_the_baseline_gets_equal_steps(
    large: bool, media: Path, repository: Path, tmp_path: Path
) -> None:
    (tmp_path / "config.yaml").write_text(config_text(media / "egogestar" / "videos", None, None, large, large))
    plan = load_plan(repository, [tmp_path / "config.yaml"])
    recipes = {name: plan.run(name).recipe for name in ("teacher", "stem", "student", "baseline")}
    assert 2 * recipes["baseline"].epochs == sum(recipe.epochs for recipe in recipes.values())
    assert plan.run("baseline").model == plan.run("student").model
    # A sixth of these videos have 10 fps.
    assert plan.configuration.frame_formats["for_motion"].fps == pytest.approx(10, abs=0.1)
    with pytest.raises(UserError, match="frame_offset"):
        load_plan(repository, [tmp_path / "config.yaml"], settings=["motions.pair_flow.frame_offset=3"])


@pytest.mark.slow
@pytest.mark.media
@pytest.mark.parametrize(("folder", "is_small", "centered"), [("rodents", True, False), ("jhmdb/videos", False, True)])
def test_crops_follow_from_where_things_move(folder: str, is_small: bool, centered: bool, media: Path) -> None:
    scan = scan_dataset(media / folder)
    stats = measure(scan, 1)
    maps, labels = motion_maps(stats), list(stats.short_files.values())
    assert sorted({label for (label,) in labels}) == scan.classes
    assert (has_small_subject(maps), is_centered(maps, labels)) == (is_small, centered)


@pytest.mark.slow
@pytest.mark.media
def test_held_out_videos_take_no_part_in_the_settings(media: Path, tmp_path: Path) -> None:
    paths, table = sorted(media.glob("jhmdb/videos/*/*.mp4"))[::200], tmp_path / "labels.csv"
    subsets = ("train", "train", "validation", "test", "test")
    rows = (f"{path},{path.parent.name},{subset}\n" for path, subset in zip(paths, subsets, strict=True))
    table.write_text("path,label,subset\n" + "".join(rows))
    assert sorted(measure(scan_dataset(table), 1).short_files) == paths[:3]


def test_a_rare_class_at_the_edge_keeps_the_frames_whole() -> None:
    center, edge = np.zeros((2, 48, 96))
    center[:, 40:56], edge[:, :16] = 1, 1
    assert is_centered([center] * 31 + [edge], [("rise",)] * 32)
    assert not is_centered([center] * 31 + [edge], [("rise",)] * 31 + [("door",)])


def test_center_crops_keep_the_edges_in_the_first_and_the_last_frame() -> None:
    frames = np.zeros((8, 32, 96, 3), np.uint8)
    frames[:, :, :24] = 255
    frame_format = FrameFormat(short_side=32)
    branch = Branch(frame_format=frame_format, sampling=whole_frames(8, 32), center_crops=True)
    (clip,) = branch.clips(memory_index(encode_frames(frames, 25, frame_format)))
    assert (clip / 255).mean(dim=(1, 2, 3)).tolist() == pytest.approx([0.25, *[0] * 6, 0.25], abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("large", [False, True])
def test_the_flow_range_fits_a_small_fast_subject(large: bool, repository: Path, tmp_path: Path) -> None:
    """A 16 px animal crosses a still 340 × 256 arena at 7 px per frame."""
    for seed, (label, step) in enumerate([("rise", -7), ("fall", 7)] * 3):
        texture = np.kron(np.random.default_rng(seed).random((64, 85)), np.ones((4, 4)))
        path = tmp_path / "arena" / label / f"{seed}.mp4"
        path.parent.mkdir(parents=True, exist_ok=True)
        with av.open(str(path), "w") as container:
            stream = container.add_stream("mpeg4", 25, width=340, height=256, bit_rate=8_000_000)
            for top in 120 + step * np.arange(16):
                frame = 20 + 60 * texture
                frame[top : top + 16, 100:116] = 120 + 135 * texture[:16, :16]
                container.mux(stream.encode(av.VideoFrame.from_ndarray(frame.astype(np.uint8), "gray")))
            container.mux(stream.encode())
    (tmp_path / "config.yaml").write_text(config_text(tmp_path / "arena", None, None, False, large))
    config = load_plan(repository, [tmp_path / "config.yaml"]).configuration
    video, motion = decode_file(path, config.frame_formats["for_motion"], 1), config.motions["pair_flow"]
    method = create_method(motion, torch.device("cpu"), 1)
    jpegs = JpegFlow(video, motion, method).read_frames(range(12))
    stored = np.stack([decode_image(jpeg, video.height) for jpeg in jpegs])
    flow, expected = method.quantization.dequantize(stored), 7 * motion.frame_offset * video.height / 256
    assert expected < motion.bound and stored.max() < 255
    assert np.median(flow[:, 1].max(axis=(1, 2))) == pytest.approx(expected, rel=0.25)
    assert np.median(np.abs(flow)) < 0.05


@pytest.mark.parametrize(("center", "left"), [(100, 72), (155, 104), (None, 52)])
def test_the_crop_is_centered_on_motion_and_stays_inside(center: int | None, left: int) -> None:
    frames = np.zeros((6, 80, 160, 3), np.uint8) + np.arange(160, dtype=np.uint8)[:, None]
    if center is not None:
        frames[1::2, 35:45, center - 5 : center + 5] = 255
    first, *_ = crop_to_motion([simplejpeg.encode_jpeg(frame, 95) for frame in frames], 0.7, 95)
    np.testing.assert_allclose(simplejpeg.decode_jpeg(first), frames[0, 12:68, left : left + 56], atol=3)
