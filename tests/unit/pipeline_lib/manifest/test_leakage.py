"""Test how groups, splits and flip safety are inferred from the videos, and what the data checks report."""

import csv
import itertools
import json
import shutil
import subprocess
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest
from scipy.sparse import coo_array
from scipy.sparse.csgraph import connected_components
from scipy.spatial.distance import cdist

from flowdistill.fitting.labels import manifest as fit_manifest
from flowdistill.fitting.labels.reading import read_labels
from flowdistill.runs.options import FitOptions
from pipeline_lib.artifacts.layout import SPLIT, Layout
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.config.data import DatasetConfig, FrameFormat
from pipeline_lib.config.job_specs import FramesSpec, ManifestSpec
from pipeline_lib.datasets.schema import Finding, ListedVideo
from pipeline_lib.datasets.split import LEFT_OUT, assign_folds
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.manifest.findings import check_flips, labeled_files
from pipeline_lib.manifest.groups import group_videos, similar_pairs
from pipeline_lib.manifest.summarize import findings_text, read_findings
from pipeline_lib.report.collect import read_dataset
from pipeline_lib.report.parts import split_tile
from pipeline_lib.video import signatures
from pipeline_lib.video.extract_frames import extract_frames
from pipeline_lib.video.ffmpeg import ffmpeg_executable
from pipeline_lib.video.probe import Probe

SPEEDS = {"rise": -2, "fall": 2}


def texture(seed: int, side: int) -> np.ndarray:
    return np.kron(np.random.default_rng(seed).random((side // 4, side // 4)), np.ones((4, 4)))


def square(
    seed: int, path: Callable[[int], tuple[float, float]], scene: int | None = None, spin: int = 0
) -> np.ndarray:
    """Render 16 grayscale frames of a bright square that follows ``path`` over a static background."""
    frames = np.repeat([20 + 60 * texture(seed if scene is None else scene, 64)], 16, axis=0)
    subject, start = 120 + 135 * texture(seed + 9999, 24), np.random.default_rng(seed).integers(0, 40, 2)
    for t, frame in enumerate(frames):
        rotation = cv2.getRotationMatrix2D((12, 12), spin * t, 1)
        columns, rows = ((np.arange(24) + round(position)) % 64 for position in start + path(t))
        frame[np.ix_(rows, columns)] = cv2.warpAffine(subject, rotation, (24, 24), borderMode=cv2.BORDER_REFLECT)
    return frames.astype(np.uint8)


def write(path: Path, seed: int, scene: int | None = None) -> Path:
    """Write a video of the class given by its folder name."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with av.open(str(path), "w") as container:
        stream = container.add_stream("mpeg4", 25, width=64, height=64, bit_rate=2_000_000)
        for frame in square(seed, lambda t: (0, SPEEDS.get(path.parent.name, 0) * t), scene):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, "gray")))
        container.mux(stream.encode())
    return path


def word(seed: int) -> str:
    return "".join(np.random.default_rng(seed).choice(list("bdfgklmnprstaeiou"), 7))


def fill(folder: Path, seeds: Iterable[int], scene: Callable[[int], int | None] = lambda _: None) -> list[Path]:
    """Write videos of alternating classes with uninformative names."""
    return [write(folder / [*SPEEDS][seed % 2] / f"{word(seed)}.mp4", seed, scene(seed)) for seed in seeds]


def build(videos: Path, output: Path, **keys: Any) -> tuple[dict[str, dict[str, Any]], dict[str, Finding]]:
    dataset = DatasetConfig(**{"format": "folder", "videos": [str(videos)], "num_shards": 1} | keys)
    build_manifest(ManifestSpec(name="own", dataset=dataset), output, 1)
    return read_output(output)


def build_for_fit(videos: Path, output: Path) -> tuple[dict[str, dict[str, Any]], dict[str, Finding]]:
    fit_manifest.build_manifest(read_labels(FitOptions(labels=str(videos))), 2, output, output / "probes.jsonl", 1)
    return read_output(output)


def read_output(output: Path) -> tuple[dict[str, dict[str, Any]], dict[str, Finding]]:
    rows = {row["id"]: row for row in pq.read_table(output / "manifest.parquet").to_pylist()}
    return rows, {finding.check: finding for finding in read_findings(output)}


def warnings(findings: dict[str, Finding]) -> list[str]:
    return [check for check, finding in findings.items() if finding.level == "warning"]


def subsets(row: dict[str, Any]) -> tuple[str, ...]:
    return tuple(value for key, value in row.items() if key.startswith("subset_"))


def test_identical_files_stay_in_one_subset_and_conflicting_labels_are_reported(tmp_path: Path) -> None:
    paths = fill(tmp_path / "videos", range(10))
    for path in paths:
        shutil.copy(path, path.with_stem(f"{path.stem} - Copy"))
    shutil.copy(paths[0], tmp_path / "videos/fall/misfiled.mp4")
    rows, findings = build(tmp_path / "videos", tmp_path / "out")
    sides = {(Path(row["path"]).read_bytes(), row["subset_1"]) for row in rows.values()}
    assert len(sides) == 10 and {side for _, side in sides} == {"train", "validation"}
    assert findings["split"].level == "info" and findings["duplicates"].num_videos == 21
    contradiction = findings["contradicting_labels"]
    assert contradiction.num_videos == 3 and "misfiled" in contradiction.examples and word(0) in contradiction.examples
    assert read_summary(tmp_path / "out/summary.json").is_flip_safe


@pytest.mark.slow
@pytest.mark.media
def test_edited_copies_are_grouped_with_their_original(media: Path, tmp_path: Path) -> None:
    copies = ["scale=160:120", "hflip", "fps=15", "eq=brightness=0.1:contrast=0.8", "format=gray"]
    excerpts = ["trim=start_frame=8,setpts=PTS-STARTPTS", "pad=iw:ih+80:0:40", "crop=iw*0.95:ih*0.95"]
    sources = [sorted(folder.glob("*.mp4"))[0] for folder in sorted((media / "jhmdb/videos").iterdir())]
    for index, (source, edit) in enumerate(zip(sources[::2], copies + excerpts, strict=False)):
        folder = tmp_path / "videos" / "ab"[index % 2]
        folder.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, folder / f"{word(index)}.mp4")
        command = ["-v", "error", "-i", source, "-vf", edit, "-crf", "30", folder / f"{word(100 + index)}.mkv"]
        subprocess.run([ffmpeg_executable(), *command], check=True)
    rows, findings = build(tmp_path / "videos", tmp_path / "out")
    groups = {id[2:]: row["group"] or id for id, row in rows.items()}
    assert [groups[word(index)] for index in range(8)] == [groups[word(100 + index)] for index in range(8)]
    assert len(set(groups.values())) == 8 and findings["duplicates"].num_videos >= 2 * len(copies)


@pytest.mark.parametrize("evidence", ["names", pytest.param("scenes", marks=pytest.mark.slow)])
@pytest.mark.parametrize("held_out", ["val", pytest.param("test", marks=pytest.mark.slow)])
def test_a_given_split_is_checked_and_kept(tmp_path: Path, evidence: str, held_out: str) -> None:
    for seed, (label, source, clip) in enumerate(itertools.product(SPEEDS, range(4), range(3))):
        name = f"v_{label}_g{source:02d}_c{clip:02d}" if evidence == "names" else word(seed)
        path = tmp_path / "videos" / ("train" if clip else held_out) / label / f"{name}.mp4"
        write(path, seed, None if evidence == "names" else 100 + seed // 3)
    rows, findings = build(tmp_path / "videos", tmp_path / "out")
    assert (findings["split"].level, findings["split"].num_videos) == ("warning", 8)
    assert set(Counter(row["group"] for row in rows.values()).values()) == {3}
    assert all(row["subset_1"].startswith(held_out) for id, row in rows.items() if id.startswith(held_out))


@pytest.mark.slow
@pytest.mark.parametrize("held_out", ["validation", "test"])
def test_a_new_split_is_advised_only_if_it_removes_the_leak(tmp_path: Path, held_out: str) -> None:
    for source, (subset, label, _) in enumerate(itertools.product(["train", "test"], SPEEDS, range(5))):
        write(tmp_path / "videos" / subset / label / f"v_{label}_g{source:02d}_c01.mp4", source)
    rows, _ = build(tmp_path / "videos", tmp_path / "out")
    paths = {row["subset_1"]: Path(row["path"]) for row in rows.values()}

    # This copy of a held-out video has the name of a training video's source, and so it joins their groups.
    shutil.copy(paths[held_out], paths["train"].with_stem(paths["train"].stem.replace("c01", "c02")))
    leak = build(tmp_path / "videos", tmp_path / "out")[1]["split"]
    assert leak.level == "warning"

    (tmp_path / "out" / SPLIT).unlink()
    is_removed = build(tmp_path / "videos", tmp_path / "out")[1]["split"].level == "info"
    assert (SPLIT in leak.advice) == is_removed == (held_out == "validation")
    assert SPLIT not in build_for_fit(tmp_path / "videos", tmp_path / "fit")[1]["split"].advice


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, {"num_splits": 3}], ids=str)
def test_recordings_are_grouped_by_scene_and_adding_videos_keeps_existing_assignments(
    tmp_path: Path, keys: dict[str, Any]
) -> None:
    def scene(seed: int) -> int:
        return 1000 + seed // 4 % 9

    fill(tmp_path / "videos", range(24), scene)
    before, _ = build(tmp_path / "videos", tmp_path / "out", **keys)
    fill(tmp_path / "videos", range(24, 44), scene)
    after, findings = build(tmp_path / "videos", tmp_path / "out", **keys)
    assert all(subsets(after[id]) == subsets(row) for id, row in before.items())
    by_name = {Path(id).name: row for id, row in after.items()}
    assert len({(scene(seed), by_name[word(seed)]["group"], subsets(by_name[word(seed)])) for seed in range(44)}) == 9
    assert len({row["group"] for row in after.values()}) == 9 and findings["split"].level == "info"
    assert build(tmp_path / "videos", tmp_path / "out", **keys)[0] == after


def test_videos_from_one_fixed_camera_can_be_split_and_are_reported(tmp_path: Path) -> None:
    fill(tmp_path / "videos", range(18), lambda _: 1000)
    rows, findings = build(tmp_path / "videos", tmp_path / "out", num_splits=3)
    for fold in range(3):
        assert {row["labels"][0] for row in rows.values() if subsets(row)[fold] == "validation"} == set(SPEEDS)
    assert warnings(findings) == ["split"] and "`group`" in findings["split"].found
    assert findings["one_scene"].num_videos == 18


@pytest.mark.slow
@pytest.mark.parametrize("train", ["train", "."])
def test_a_test_folder_is_never_trained_or_validated_on(tmp_path: Path, train: str) -> None:
    fill(tmp_path / "videos" / train, range(10))
    fill(tmp_path / "videos/test", range(10, 14))
    write(tmp_path / "videos/unlabeled/new.mp4", 20)
    rows, findings = build(tmp_path / "videos", tmp_path / "out")
    assert Counter(row["subset_1"] for row in rows.values()) == {"train": 8, "validation": 2, "test": 4, "unlabeled": 1}
    assert all((row["subset_1"] == "test") == id.startswith("test/") for id, row in rows.items())
    assert findings["split"].level == "info" and rows["unlabeled/new"]["labels"] == []
    rows, _ = build_for_fit(tmp_path / "videos", tmp_path / "folds")
    assert {subsets(row) for id, row in rows.items() if id.startswith("test/")} == {("", "", "test", "validation")}
    rows, _ = build(tmp_path / "videos", tmp_path / "few", filter={"per_class": {"train": 2}})
    assert Counter(row["subset_1"] for row in rows.values())["train"] == 4


@pytest.mark.parametrize(
    ("names", "num_groups"),
    [
        (["a/person01_run_d1", "a/person01_run_d2", "a/person12_run_d1"], 2),
        (["a/S001C001P003R001A001", "a/S001C002P003R001A001", "a/S001C001P008R001A001"], 2),
        (["a/aBsEiLiNg01_000000_000010", "a/aBsEiLiNg01_000010_000020", "a/pAnCaKe_-03_000000_000010"], 2),
        (["a/lobby_part1", "a/lobby_part2", "a/yard_part1", "a/yard_part2"], 2),
        (["a/cage1_6_20_77", "b/cage1_6_20_905", "a/cage1_6_22_41", "b/cage1_6_22_3", "a/11232", "b/unnamed"], 4),
        (["up/up_01", "up/up_02", "up/up_03", "down/down_01", "down/down_02", "down/down_03"], 3),
        # Sequence numbers do not identify a source.
        (["a/a_01", "a/a_02", "a/a_03"], 3),
        (["a/Amelie_0", "a/Babe_0", "a/Cars_1", "b/Dune_0", "b/Elf_1", "b/Fargo_1"], 6),
        (["a/IMG_0001", "a/IMG_0002", "a/MVI_7", "b/IMG_0003", "b/IMG_0004", "b/MVI_8"], 6),
    ],
)
def test_sources_are_inferred_from_file_names(names: list[str], num_groups: int) -> None:
    videos = [ListedVideo(name, (name.split("/")[0],), ("train",), (f"{name}.mp4",)) for name in names]
    grouping = group_videos(videos, [Probe()] * len(names), [True] * len(names), DatasetConfig(format="folder"))
    assert len({group or name for group, name in zip(grouping.groups, names, strict=True)}) == num_groups


def test_a_different_container_format_does_not_change_the_sources(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    for name in ("g01_c01.avi", "g01_c01.mp4", "g01_c02.avi", "g02_c01.avi", "g02_c02.avi"):
        (tmp_path / f"run/v_run_{name}").touch()
    rows, _ = build(tmp_path, tmp_path / ".out", probe="none")
    assert sorted(row["group"] for row in rows.values()) == ["v_run_g01"] * 3 + ["v_run_g02"] * 2
    assert len({(row["group"], row["subset_1"]) for row in rows.values()}) == 2


@pytest.mark.parametrize("num_folds", [1, 4])
def test_assigned_videos_stay_and_new_ones_restore_the_balance(num_folds: int) -> None:
    videos = [ListedVideo(word(seed), ("ab"[seed % 2],), (), ()) for seed in range(80)]
    folds: dict[str, int] = {}
    for count in range(8, 81, 8):
        previous, folds = folds, assign_folds(videos[:count], num_folds, 0.25, folds)
        assert previous.items() <= folds.items()
        assert Counter(video.labels for video in videos[:count] if folds[video.id] == 0) == {
            ("a",): count // 8,
            ("b",): count // 8,
        }
    joined = [video._replace(group="one") for video in (*videos, ListedVideo("bridge", ("a",), (), ()))]
    assert assign_folds(joined, num_folds, 0.25, folds) == folds | {"bridge": LEFT_OUT}


@pytest.mark.parametrize("block_size", [2048, 47])
@pytest.mark.parametrize("is_mirrored", [False, True])
def test_similar_pairs_give_the_components_of_all_pairs(
    monkeypatch: pytest.MonkeyPatch, block_size: int, is_mirrored: bool
) -> None:
    monkeypatch.setattr("pipeline_lib.manifest.groups._BLOCK_SIZE", block_size)
    generator = np.random.default_rng(0)
    sources = generator.integers(100, size=300)
    descriptors = [
        generator.normal(size=(100, size))[sources] + generator.normal(0, 0.2, (300, size)) for size in (16, 48)
    ]
    for descriptor in descriptors:
        descriptor[::2] = descriptor[::2, ::-1]
    mirrored = [descriptor[:, ::-1] for descriptor in descriptors] if is_mirrored else None
    expected = np.mean(
        [1 - cdist(a, b, "cosine") for a, b in zip(descriptors, mirrored or descriptors, strict=True)], 0
    )
    for threshold in (0.1, 0.35, 0.95):
        pairs, values = similar_pairs(descriptors, threshold, mirrored)
        np.testing.assert_allclose(values, expected[tuple(pairs.T)], atol=1e-5)
        for level in (threshold, max(threshold, 0.4), 0.97):
            kept = pairs[values >= level]
            components = connected_components(coo_array((np.ones(len(kept)), kept.T), (300, 300)), directed=False)[1]
            assert list(components) == list(connected_components(expected >= level, directed=False)[1])


@pytest.mark.slow
def test_every_weak_link_is_found_among_many_videos() -> None:
    generator = np.random.default_rng(0)
    scenes = generator.normal(size=(10_000, 784))
    planted = generator.permutation(len(scenes))[:1000].reshape(-1, 2)
    scenes[planted[:, 1]] += 0.75 * scenes[planted[:, 0]]  # cosine 0.6
    pairs = similar_pairs([scenes], 0.45).pairs
    assert set(map(frozenset, pairs.tolist())) == set(map(frozenset, planted.tolist()))


def test_moved_videos_keep_their_probe_and_fold_and_only_new_videos_are_decoded(tmp_path: Path) -> None:
    def folds_and_num_decoded() -> tuple[dict[bytes, tuple[str, ...]], int]:
        rows, _ = build(tmp_path / "videos", tmp_path / "out", num_splits=3)
        stats = json.loads((tmp_path / "out/summary.json.run.json").read_text())["figures"]
        return {Path(row["path"]).read_bytes(): subsets(row) for row in rows.values()}, stats["probed"]

    paths = fill(tmp_path / "videos", range(12))
    before, num_decoded = folds_and_num_decoded()
    assert num_decoded == 12
    # Each video is renamed to the next one's name, so every video changes class and every name has a stale fold.
    paths[-1].rename(tmp_path / "spare")
    for earlier, later in reversed(list(itertools.pairwise(paths))):
        earlier.rename(later)
    (tmp_path / "spare").rename(paths[0].with_stem("renamed"))
    assert folds_and_num_decoded() == (before, 0)
    fill(tmp_path / "videos", range(12, 17))
    after, num_decoded = folds_and_num_decoded()
    assert num_decoded == 5 and before.items() < after.items()


def build_table(paths: list[Path], groups: list[str], folder: Path, **keys: Any) -> dict[str, Finding]:
    rows = [f"{path},{path.parent.name},{group}" for path, group in zip(paths, groups, strict=True)]
    (folder / "list.csv").write_text("\n".join(["path,label,group", *rows]))
    return build(folder, folder / ".out", format="table", annotations={"all": str(folder / "list.csv")}, **keys)[1]


def test_one_fixed_camera_is_only_a_note_if_groups_are_given(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    paths = fill(tmp_path, range(12), lambda _: 1000)
    findings = build_table(paths, [f"rat{index // 2}" for index in range(12)], tmp_path, num_splits=3)
    assert not warnings(findings) and findings["one_scene"].num_videos == 12
    assert "`group`" not in findings_text(list(findings.values()), in_full=True)
    monkeypatch.setenv("COLUMNS", "60")
    assert max(map(len, findings_text(list(findings.values())).splitlines())) <= 60
    note = Finding("hdr", "info", "Some videos are HDR.", 2, "They are tone-mapped. " * 9, examples="a; b")
    assert len(findings_text([note]).splitlines()) == 2
    long_note = Finding("hdr", "info", "Some videos are HDR. " * 9, 0, "")
    assert findings_text([long_note]).count("HDR") == 9


def test_given_groups_that_share_a_scene_are_reported(tmp_path: Path) -> None:
    groups = ["ann", "bob", "cy", "dee", "eve", "fay"]
    paths = fill(tmp_path, range(12), lambda seed: 1000 + max(seed // 2, 1))
    findings = build_table(paths, [groups[index // 2] for index in range(12)], tmp_path, num_splits=2)
    assert findings["merged_groups"].examples == "ann + bob"
    assert not warnings(findings)

    shutil.rmtree(tmp_path / ".out")
    copy = shutil.copy(paths[-1], paths[-1].with_stem("copy"))
    findings = build_table([*paths, copy], [*np.repeat(groups, 2), "eve"], tmp_path, num_splits=2)
    assert warnings(findings) == ["copies_in_groups"] and findings["copies_in_groups"].examples == "eve + fay"


def test_a_scene_for_each_class_weakens_the_verdict_despite_given_groups(tmp_path: Path) -> None:
    paths = fill(tmp_path, range(12), lambda seed: 1000 + seed % 2)
    findings = build_table(paths, [f"rat{index // 2}" for index in range(12)], tmp_path, num_splits=3)
    assert warnings(findings) == ["split"] and split_tile(list(findings.values())).tone == "bad"


def test_fit_warns_once_about_a_class_that_occurs_in_a_single_fold(tmp_path: Path) -> None:
    fill(tmp_path / "videos", range(6))
    write(tmp_path / "videos/rest/only.mp4", 20)
    assert warnings(build_for_fit(tmp_path / "videos", tmp_path / "out")[1]) == ["classes_without_train"]


@pytest.mark.slow
def test_advice_never_suggests_an_option_that_is_already_set_or_that_fit_lacks(tmp_path: Path) -> None:
    fill(tmp_path / "videos", range(6))
    dark = ["-v", "error", "-i", next((tmp_path / "videos/rise").iterdir()), "-vf", "lut=y=val/16+16"]
    subprocess.run([ffmpeg_executable(), *dark, tmp_path / "videos/rise/dark.mp4"], check=True)
    _, findings = build(tmp_path / "videos", tmp_path / "out")
    assert findings["flips"].advice and "normalize_contrast" in findings["flat_frames"].advice
    assert "flips" not in build(tmp_path / "videos", tmp_path / "out", horizontal_flip="forbidden")[1]
    _, findings = build_for_fit(tmp_path / "videos", tmp_path / "fit")
    assert "flips" not in findings and (findings["flat_frames"].level, findings["flat_frames"].advice) == ("info", "")

    layout = Layout(tmp_path)
    build(tmp_path / "videos", layout.manifest_folder("own"))
    for name, is_set in (("plain", False), ("stretched", True)):
        frames = FrameFormat(normalize_contrast=is_set)
        spec = FramesSpec(dataset="own", frame_format=name, frames=frames, on_decode_error="reject")
        extract_frames(spec, layout.shard_list("own", "000"), layout.frames("own", name, "000"), 1)
        reported = read_dataset(layout, "own", [(name, None)]).findings
        assert any("normalize_contrast" in finding.advice for finding in reported) != is_set


MOTIONS: dict[str, tuple[bool, Callable[[int, int], np.ndarray]]] = {
    "leftward and rightward": (False, lambda seed, sign: square(seed, lambda t: (2 * sign * t, 0))),
    "diagonals": (False, lambda seed, sign: square(seed, lambda t: (2 * sign * t, 2 * t))),
    "circles": (
        False,
        lambda seed, sign: square(seed, lambda t: (8 * np.cos(sign * t / 3 + seed), 8 * np.sin(sign * t / 3 + seed))),
    ),
    "spins": (False, lambda seed, sign: square(seed, lambda t: (0, 0), spin=6 * sign)),
    "up and down": (True, lambda seed, sign: square(seed, lambda t: (0, 2 * sign * t))),
    "slow and fast, both to the right": (True, lambda seed, sign: square(seed, lambda t: ((2 + sign) * t, 0))),
}


@pytest.mark.parametrize("name", MOTIONS)
def test_flips_are_safe_unless_one_class_mirrors_another(name: str) -> None:
    is_safe, render = MOTIONS[name]
    videos = []
    for seed in range(12):
        builder = signatures.SignatureBuilder()
        for frame in render(seed, seed % 2 * 2 - 1):
            builder.add(frame.astype(np.float32))
        videos.append((("ab"[seed % 2],), builder.encode()))
    assert check_flips(videos)[0] == is_safe
    assert not check_flips(videos[:4])[0] and not check_flips([(labels, "") for labels, _ in videos])[0]


def test_the_flip_check_counts_a_recording_once() -> None:
    chunks = [
        ListedVideo(f"{path}_{start}", ("run", "walk"), ("train",), (path,), start, start + 60, trim=True, path=path)
        for path in ("a.mp4", "b.mp4")
        for start in (0, 60, 120)
    ]
    is_safe, finding = check_flips(labeled_files(chunks, {}))
    assert not is_safe and finding.num_videos == 2


@pytest.mark.slow
@pytest.mark.media
@pytest.mark.parametrize(
    ("folder", "table", "is_flip_safe", "min_precision", "min_recall"),
    [
        ("surveillance_fights", "surveillance_fights/manifest.csv", True, 0.95, 0.25),
        ("rodents/videos", "rodents/rodents.csv", True, 0.9, 0.45),
        ("egogestar/videos", None, False, 0.5, 1.0),
    ],
)
def test_real_recordings_are_found_without_their_group_column(
    media: Path,
    tmp_path: Path,
    folder: str,
    table: str | None,
    is_flip_safe: bool,
    min_precision: float,
    min_recall: float,
) -> None:
    rows, findings = build(media / folder, tmp_path, num_splits=3)
    truth = {row["path"]: id.rpartition("_")[2] for id, row in rows.items()}
    if table is not None:
        listed = csv.DictReader((media / table).read_text().splitlines())
        truth = {str((media / table).parent / row["path"]): row["group"] for row in listed if row["group"] != "unnamed"}
    known = [(truth[row["path"]], row["group"] or id) for id, row in rows.items() if row["path"] in truth]
    same = Counter((a[0] == b[0], a[1] == b[1]) for a, b in itertools.combinations(known, 2))
    precision, recall = (same[True, True] / (same[True, True] + same[key]) for key in ((False, True), (True, False)))
    assert precision >= min_precision and recall >= min_recall
    assert "contradicting_labels" not in findings
    assert read_summary(tmp_path / "summary.json").is_flip_safe == is_flip_safe


@pytest.mark.parametrize(("held_out_id", "level"), [("aaaaaaaaaaa", "warning"), ("bbbbbbbbbbb", "info")])
def test_a_youtube_id_in_both_kinetics_subsets_is_reported_and_kept(
    tmp_path: Path, held_out_id: str, level: str
) -> None:
    annotations = {}
    for subset, youtube_id, start in (("train", "aaaaaaaaaaa", 0), ("validation", held_out_id, 10)):
        write(tmp_path / f"videos/{youtube_id}_{start:06d}_{start + 10:06d}.mp4", start)
        path = tmp_path / f"{subset}.csv"
        path.write_text(f"label,youtube_id,time_start,time_end\nrun,{youtube_id},{start},{start + 10}\n")
        annotations[subset] = str(path)

    rows, findings = build(tmp_path / "videos", tmp_path / "out", format="kinetics", annotations=annotations)
    assert findings["split"].level == level
    assert [row["subset_1"] for row in rows.values()] == ["train", "validation"]


def test_a_split_with_unknown_sources_is_not_reported_as_clean(tmp_path: Path) -> None:
    fill(tmp_path / "videos", range(10))
    _, findings = build(tmp_path / "videos", tmp_path / "out", infer_groups=False)
    assert findings["split"].level == "skipped" and split_tile([findings["split"]]).tone == ""
