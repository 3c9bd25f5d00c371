"""Test how `fit` stores its options and labels, and which settings it infers again on every call."""

import shutil
from pathlib import Path

import pandas as pd
import pytest
import yaml
from small_fit import start_fit, write_clips

from flowdistill import DataWarning, UserError, fit
from flowdistill.fitting.arguments import merge_options
from flowdistill.fitting.run_folder import RunFolder, open_run, updating
from flowdistill.runs.options import FitOptions, read_options, write_options
from flowdistill.runs.spec import FitSpec

# These datasets are tiny on purpose.
pytestmark = pytest.mark.filterwarnings("ignore::flowdistill.DataWarning")


@pytest.fixture(scope="module")
def clips(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("clips")
    write_clips(folder, range(2))
    return folder


@pytest.fixture(autouse=True)
def project(clips: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copytree(clips, "clips")


def configure(labels: str = "run", **options: object) -> FitSpec:
    """Store labels and options in a run that has no model yet, without extracting features."""
    return open_run(start_fit(labels, "run", **options))


def write_table(path: str = "labels.csv", prefix: str = "clips/") -> None:
    rows = [f"{prefix}{label}/{label}0{seed}x.mp4,{label}\n" for label in ("fall", "rise") for seed in range(2)]
    Path(path).write_text("".join(["path,label\n", *rows]))


def test_all_options_are_kept_when_the_labels_move() -> None:
    configure("clips", backbone="none", folds=5)
    Path("clips").rename("videos")
    with pytest.raises(UserError, match="clips does not exist"):
        configure()

    configure("videos")
    stored = yaml.safe_load(Path("run/config.yaml").read_text())
    assert stored == {"labels": "../videos", "backbone": "none", "folds": 5}


def test_a_run_with_a_model_switches_labels_only_with_force_and_keeps_them_if_interrupted() -> None:
    configure("clips")
    Path("run/model.safetensors").touch()
    write_table()
    with pytest.raises(UserError, match="--overwrite"):
        configure("labels.csv")
    assert configure("labels.csv", overwrite=True, folds=2).num_folds == 3
    assert read_options(Path("run")).labels.endswith("/clips")


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("as_dataframe", [False, True])
def test_a_dry_run_stores_nothing(exists: bool, as_dataframe: bool) -> None:
    def files() -> dict[Path, int]:
        return {path: path.stat().st_mtime_ns for path in Path().rglob("*")}

    write_table()
    if exists:
        configure("labels.csv")
    before = files()
    fit(pd.read_csv("labels.csv") if as_dataframe else "labels.csv", "run", folds=2, dry_run=True, cores=1)
    assert files() == before


def test_one_list_per_subset_is_stored_and_moved_with_the_run() -> None:
    Path("project").mkdir()
    Path("clips").rename("project/clips")
    for seed, name in enumerate(("train.txt", "val.txt")):
        Path("project", name).write_text(f"clips/fall/fall0{seed}x.mp4 0\nclips/rise/rise0{seed}x.mp4 1\n")
    start_fit(["project/train.txt", "project/val.txt"], "project/run")

    Path("project").rename("moved")
    assert len(open_run(start_fit("moved/run")).footage) == 4
    assert len(open_run(start_fit("moved/train.txt", "moved/run")).footage) == 2


def test_the_advice_on_a_table_without_training_videos_works() -> None:
    Path("a.csv").write_text("path,label,split\nfall00x.mp4,fall,val\nrise00x.mp4,rise,val\n")
    with pytest.raises(UserError, match="--columns subset="):
        configure("a.csv")
    assert len(configure("a.csv", columns={"subset": ""}).footage) == 2


def test_a_renamed_clip_is_an_error_that_names_it() -> None:
    write_table()
    configure("labels.csv")
    Path("clips/fall/fall01x.mp4").rename("clips/fall/renamed.mp4")
    with pytest.raises(UserError, match=r"labels\.csv.*clips/fall/fall01x\.mp4"):
        configure()


def test_videos_in_another_folder_are_found_with_the_suggested_option() -> None:
    write_table(prefix="")
    Path("project").mkdir()
    Path("labels.csv").rename("project/labels.csv")
    with pytest.raises(UserError, match="--videos"):
        configure("project/labels.csv")
    assert len(configure("project/labels.csv", videos="clips").footage) == len(configure().footage) == 4


def test_a_run_that_is_moved_next_to_other_labels_does_not_guess_which_are_meant() -> None:
    write_table()
    configure("labels.csv")
    Path("other").mkdir()
    moved = Path("run").rename("other/run")
    assert read_options(moved).labels == Path("labels.csv").resolve().as_posix()

    write_table("other/labels.csv")
    with pytest.raises(UserError, match=r"other/labels\.csv.*absolute"):
        fit(moved, dry_run=True)
    config = moved / "config.yaml"
    config.write_text(config.read_text().replace("../labels.csv", Path("labels.csv").resolve().as_posix()))
    assert len(open_run(start_fit(moved)).footage) == 4


def test_config_edits_are_kept_and_a_misspelled_key_is_reported() -> None:
    configure("clips")
    config = Path("run/config.yaml")
    edited = config.read_text().replace("# short_side: null", "short_side: 48  # mine")
    config.write_text(edited)
    assert configure().frame_format.short_side == 48
    assert config.read_text() == edited

    # Without a probe, all clips would share one entry of the feature cache.
    config.write_text(edited + "dataset: {probe: none}\n")
    with pytest.raises(UserError, match="probe"):
        configure()

    config.write_text(edited + "fold: 2\n")
    with pytest.raises(UserError, match=r"config\.yaml.*folds"):
        configure()


def test_a_run_is_not_mistaken_for_the_labels_of_another_run() -> None:
    configure("clips", backbone="none")
    with pytest.raises(UserError, match="copy the run"):
        fit("run", "other", dry_run=True)

    # A run that was written into its own folder of classes is still a folder of classes.
    start_fit("clips", "clips")
    assert len(open_run(start_fit("clips", "other")).footage) == 4


@pytest.mark.parametrize("name", ["config.yaml", "report.html", "model.safetensors"])
def test_force_does_not_overwrite_unrelated_files(name: str) -> None:
    Path(name).write_text("mine")
    for output in (".", name):
        with pytest.raises(UserError, match="--output"):
            fit("clips", output, overwrite=True)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("folds", 1),
        ("window", 0),
        ("window", 2),
        ("encoders", "unknown"),
        ("reset", "nothing"),
        ("videos", "clips"),
        ("kind", "recordings"),
    ],
)
def test_an_inapplicable_option_is_named_in_the_error(name: str, value: object) -> None:
    with pytest.raises(UserError, match=name.removesuffix("s")):
        fit("clips", "run", dry_run=True, **{name: value})
    assert read_options(Path("run")) is None


def test_leakage_and_rejected_videos_are_reported_to_the_caller() -> None:
    videos = sorted(Path("clips").glob("*/*.mp4"))
    Path("clips/broken.mp4").write_text("no video")
    labels = pd.DataFrame({"path": [*videos, "clips/broken.mp4"], "label": [*"aabbb"], "group": "one mouse"})
    labels["subset"] = ["train", "test", "train", "test", "train"]
    with pytest.warns(DataWarning) as issued:
        result = fit(labels, "run", dry_run=True)
    assert result.warnings == [str(warning.message) for warning in issued if warning.category is DataWarning]
    assert any("one mouse" in warning for warning in result.warnings)
    assert list(result.rejected) == ["broken"]


def test_a_list_with_absolute_paths_can_be_moved_with_its_clips() -> None:
    videos = sorted(Path("clips").absolute().glob("*/*.mp4"))
    pd.DataFrame({"path": videos, "label": [*"aabb"]}).to_csv("clips/list.csv", index=False)
    start_fit("clips/list.csv", "clips/run")
    Path("clips").rename("moved")
    assert len(open_run(start_fit("moved/run")).footage) == 4


def test_a_run_that_was_copied_without_its_videos_opens_from_its_cache() -> None:
    spec = configure("clips")
    shutil.rmtree("clips")
    moved = Path("run").rename("moved").resolve()
    opened = open_run(moved)
    assert (opened.footage, opened.run) == (spec.footage, moved)

    for folder in (opened.manifest, moved / "cache"):
        shutil.rmtree(folder)
        with pytest.raises(UserError, match="flowdistill fit"):
            open_run(moved)


@pytest.mark.parametrize(("subset", "num_folds"), [("train", 3), ("validation", 2), ("test", 2)])
def test_a_held_out_set_lowers_the_default_number_of_folds(subset: str, num_folds: int) -> None:
    Path("a.csv").write_text(f"path,label,subset\nfall00x.mp4,fall,train\nrise00x.mp4,rise,{subset}\n")
    assert configure("a.csv").num_folds == num_folds


def test_every_row_of_a_dataframe_needs_a_video() -> None:
    for columns in ({"path": []}, {"movie": ["a.mp4"]}, {"path": ["a.mp4", None]}):
        with pytest.raises(UserError, match="DataFrame"):
            fit(pd.DataFrame(columns), "run")


def test_a_top_level_folder_is_not_searched_for_the_videos_of_a_dataframe(tmp_path: Path) -> None:
    table = pd.DataFrame({"path": ["/home/ann/a.mp4", "/home/bob/b.mp4"], "label": ["a", "b"]})
    assert merge_options(RunFolder(Path("run"), tmp_path / "run", None), table, {}, (), overwrite=False).videos is None


def test_new_labels_keep_the_video_folder_unless_they_specify_another(tmp_path: Path) -> None:
    def video_folder(labels: object, reset: tuple[str, ...] = ()) -> str | None:
        with updating(tmp_path / "run") as run:
            return merge_options(run, labels, {}, reset, overwrite=False).videos

    clips = (tmp_path / "clips").as_posix()
    write_options(tmp_path / "run", FitOptions(labels=str(tmp_path / "gone.csv"), videos=clips))
    assert video_folder(None, reset=("folds", "window")) == video_folder("new.csv") == clips
    assert video_folder("clips") is video_folder(None, reset=("videos",)) is None
    assert video_folder(pd.DataFrame({"path": ["clips/fall/fall00x.mp4"], "label": "a"})) == f"{clips}/fall"
