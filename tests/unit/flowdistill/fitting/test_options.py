"""Test how `fit` stores options, labels and regions, and which settings it infers again on every call."""

import re
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml
from flowdistill.api.runs import open_run
from flowdistill.fitting.known_videos import find_labels
from flowdistill.fitting.status import read_fit_status
from flowdistill.labels.listing import listed_recordings
from flowdistill.study.extension import StudyExtension
from flowdistill.study.review.session import Session
from flowdistill.temporal.regions import parse_regions, read_regions, write_regions
from small_fit import write_clips, write_video

from flowdistill import DataWarning, UserError, fit
from flowdistill.fitting.arguments import PendingSources
from flowdistill.fitting.run_folder import RunState, infer_dataset, is_up_to_date
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.options import LAST_COMMIT_WITH_EDIT_LOG, FitOptions, LastFit, read_options, write_options
from flowdistill.runs.spec import FitSpec
from pipeline_lib.artifacts.atomic import write_bytes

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


def configure(labels: str = "run", reset: tuple[str, ...] = (), force: bool = False, **options: object) -> FitSpec:
    """Run the steps of a successful `fit`, except for feature extraction and training."""
    with PendingSources(Path("run").absolute(), labels, options, reset, force, StudyExtension()) as sources:
        return sources.commit(RunState(spec=sources.check(1)))


def test_the_window_is_inferred_from_the_labels_unless_it_was_set_explicitly(caplog: pytest.LogCaptureFixture) -> None:
    assert configure("clips", kind="recordings").window == 2
    Path("events.csv").write_text("path,label,start,end\nclips/fall/fall00x.mp4,fall,0.1,0.4\n")
    with pytest.raises(UserError, match="--force"):
        configure("events.csv")
    assert configure("events.csv", force=True).window == 0.5
    assert configure(window=1).window == configure().window == 1
    assert configure(reset=("window",)).window == configure().window == 0.5
    assert re.findall(r"--window ([\d.]+)", caplog.text) == ["2", "1"]


def test_all_options_are_kept_when_the_labels_move() -> None:
    configure("clips", kind="recordings", backbone="none", folds=5)
    Path("clips").rename("videos")
    with pytest.raises(UserError, match="--videos"):
        configure()

    configure("videos", force=True)
    stored = yaml.safe_load(Path("run/config.yaml").read_text())
    assert stored == {"labels": "../videos", "kind": "recordings", "backbone": "none", "folds": 5}


def test_switching_from_recordings_to_clips_requires_the_kind_option() -> None:
    Path("clips/events.csv").write_text("path,label,start,end\nfall/fall00x.mp4,fall,0.1,0.4\n")
    configure("clips")
    Path("clips/events.csv").unlink()
    with pytest.raises(UserError, match="--kind clips"):
        configure()
    assert configure(kind="clips").window is None


def test_the_files_that_review_writes_are_not_mistaken_for_new_labels() -> None:
    # The run is the parent of the videos, which is one of the places where `fit` looks for labels.
    Path("run").mkdir()
    Path("clips/fall").rename("run/videos")
    configure("run/videos", kind="recordings")
    session = Session(Path("run"))
    session.save([{"video": next(iter(session.labels.videos)), "action": "add", "label": "a", "start": 0, "end": 0.3}])
    Path("run/labels.csv").write_bytes(session.merged_labels())
    Path("run/next.csv").write_bytes(session.selection(1, None))
    assert not configure().dataset.annotations
    assert configure("run/labels.csv", force=True).dataset.annotations


def test_config_edits_are_kept_and_a_misspelled_key_is_reported() -> None:
    configure("clips")
    config = Path("run/config.yaml")
    edited = config.read_text().replace("# short_side: null", "short_side: 48  # mine")
    config.write_text(edited)
    assert configure().frame_format.short_side == 48
    assert config.read_text() == edited

    config.write_text(edited + "fold: 2\n")
    with pytest.raises(UserError, match=r"config\.yaml.*folds"):
        configure()


@pytest.mark.parametrize("name", ["config.yaml", "report.html", "model.safetensors"])
def test_force_does_not_overwrite_unrelated_files(name: str) -> None:
    Path(name).write_text("mine")
    for output in (".", name):
        with pytest.raises(UserError, match="--output"):
            fit("clips", output, force=True)


@pytest.mark.parametrize(
    ("name", "value"),
    [("folds", 1), ("window", 0), ("window", 2), ("encoders", "unknown"), ("reset", "nothing"), ("sheet", "no.csv")],
)
def test_an_inapplicable_option_is_named_in_the_error(name: str, value: object) -> None:
    with pytest.raises(UserError, match=name.removesuffix("s")):
        fit("clips", "run", dry_run=True, **{name: value})
    assert read_fit_status(Path("run")).phase == "failed"
    assert read_options(Path("run")) is None


def test_drawn_regions_are_kept_until_replaced_and_are_then_backed_up() -> None:
    def boxes(**options: object) -> set[object]:
        return {footage.box for footage in configure("clips/fall", kind="recordings", **options).footage.values()}

    assert boxes() == {None}
    drawn = parse_regions(["left=0,0,48,72"])
    write_regions(Path("run/regions.csv"), drawn)
    assert boxes() == {(0, 0, 48, 72)}

    with pytest.raises(UserError):
        boxes(regions=["outside=90,0,48,72"])
    assert boxes() == {(0, 0, 48, 72)}
    assert boxes(regions=["left=48,0,48,72"]) == boxes(reset=("folds", "window")) == {(48, 0, 48, 72)}
    assert read_regions(Path("run/regions.1.csv")) == drawn
    assert boxes(reset=("region",)) == {None}


def test_a_moved_run_keeps_the_column_types_of_its_dataframe() -> None:
    for name, level in (("a", 50), ("empty", 150)):
        write_video(Path(f"{name}.mp4"), np.full((150, 32, 32, 3), level, np.uint8))
    starts = pd.to_timedelta([1.5, 6, None], unit="s")
    labels = pd.DataFrame({"path": ["a.mp4", "a.mp4", "empty.mp4"], "label": [1, 2, None], "start": starts})
    labels["end"] = starts + pd.Timedelta(seconds=2)
    fit(labels, "run", dry_run=True)

    fit(labels.assign(label="other").dropna(), "run", dry_run=True)
    with pytest.raises(UserError):
        fit(labels.assign(path="missing.mp4"), "run")

    moved = Path("run").rename("moved")
    shutil.rmtree(moved / "cache")
    events = listed_recordings(open_run(moved).manifest)["a"].events
    assert [event[:3] for event in events] == [("1", 1.5, 3.5), ("2", 6, 8)]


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


@pytest.mark.parametrize("labels", ["events.csv", "clips"])
def test_labels_sheet_and_regions_follow_videos_that_were_moved_and_renamed(labels: str) -> None:
    def study(spec: FitSpec) -> dict[str, object]:
        recordings = listed_recordings(spec.manifest)
        return {spec.footage[id].key: (one.observation.subject, one.events) for id, one in recordings.items()}

    rows = ["clips/fall/fall01x.mp4,a,0.1,0.4", "clips/rise/rise00x.mp4,b,0.2,0.5", "clips/rise/rise01x.mp4,c,0.3,0.6"]
    Path("events.csv").write_text("\n".join(["path,label,start,end", *rows]))
    Path("sheet.csv").write_text("file,subject\nclips/fall/*.mp4,joined\nclips/rise/rise00x.mp4,single\n")
    Path("arenas.csv").write_text("path,region,left,top,width,height\nclips/rise/rise01x.mp4,cage,0,0,48,72\n")
    before = study(configure(labels, kind="recordings", sheet="sheet.csv", regions=["arenas.csv"]))

    Path("clips").rename("disk")
    assert study(configure(videos="disk")) == before

    # Two videos swap their names, and the joined files get names in the opposite order.
    Path("archive/rise").mkdir(parents=True)
    names = ["z.mp4", "a.mp4", "rise/rise01x.mp4", "rise/rise00x.mp4"]
    for video, name in zip(sorted(Path("disk").glob("*/*")), names, strict=True):
        video.rename(Path("archive", name))
    assert study(configure(videos="archive")) == study(configure()) == before


def test_a_list_with_absolute_paths_can_be_moved_with_its_clips() -> None:
    videos = sorted(Path("clips").absolute().glob("*/*.mp4"))
    pd.DataFrame({"path": videos, "label": [*"aabb"]}).to_csv("clips/list.csv", index=False)
    fit("clips/list.csv", "clips/run", dry_run=True)
    Path("clips").rename("moved")
    assert len(open_run("moved/run").footage) == 4


def test_a_run_with_an_edit_log_is_refused_so_that_its_labels_are_not_lost() -> None:
    configure("clips")
    Path("run/edits.csv").write_text("id,action,content,label\n1,label,sampled-0,fall\n")
    for command in (lambda: open_run("run"), configure):
        with pytest.raises(UserError, match=LAST_COMMIT_WITH_EDIT_LOG):
            command()


def test_a_run_that_was_copied_without_its_videos_opens_from_its_cache() -> None:
    spec = configure("clips")
    assert not is_up_to_date(spec.run, StudyExtension())
    shutil.rmtree("clips")
    moved = Path("run").rename("moved").absolute()
    opened = open_run(moved)
    assert (opened.footage, opened.run, Path(opened.dataset.codings)) == (spec.footage, moved, moved / "codings")

    for folder in (opened.manifest, moved / "cache"):
        shutil.rmtree(folder)
        with pytest.raises(UserError, match="clips"):
            open_run(moved)


def test_a_held_out_set_lowers_the_default_number_of_folds(tmp_path: Path) -> None:
    for subset, num_folds in [("train", 3), ("validation", 2), ("test", 2)]:
        Path("a.csv").write_text(f"path,label,subset\nfall00x.mp4,a,train\nrise00x.mp4,b,{subset}\n")
        assert (
            infer_dataset(
                tmp_path / "run", FitOptions(labels=str(tmp_path / "a.csv")), StudyExtension()
            ).cross_validation
            == num_folds
        )


def test_every_row_of_a_dataframe_needs_a_video() -> None:
    for columns in ({"path": []}, {"movie": ["a.mp4"]}, {"path": ["a.mp4", None]}):
        with pytest.raises(UserError, match="DataFrame"):
            fit(pd.DataFrame(columns), "run")


def test_a_top_level_folder_is_not_searched_for_the_videos_of_a_dataframe(tmp_path: Path) -> None:
    table = pd.DataFrame({"path": ["/home/ann/a.mp4", "/home/bob/b.mp4"], "label": ["a", "b"]})
    with PendingSources(tmp_path / "run", table, {}, (), True, StudyExtension()) as sources:
        assert sources.options.videos is None


def test_new_labels_keep_the_video_folder_unless_they_specify_another(tmp_path: Path) -> None:
    def pending(labels: object, reset: tuple[str, ...] = (), force: bool = True) -> str | None:
        with PendingSources(tmp_path / "run", labels, {}, reset, force, StudyExtension()) as sources:
            return sources.options.videos

    clips = (tmp_path / "clips").as_posix()
    write_options(tmp_path / "run", FitOptions(labels=str(tmp_path / "gone.csv"), videos=clips))
    assert pending("run", reset=("folds", "window")) == pending("new.csv", force=False) == clips
    assert pending("clips") is pending("run", reset=("videos",)) is None

    table = pd.DataFrame({"path": ["clips/fall/fall00x.mp4"], "label": "a"})
    assert pending(table) == f"{clips}/fall"
    assert not list(Path("run").glob("*.csv"))

    write_options(tmp_path / "run", FitOptions(labels=clips, videos=clips))
    assert pending("new.csv") is None
    with pytest.raises(UserError, match="--force"):
        pending(table, force=False)


def found_labels(labels: str, **last_fit: object) -> str:
    run = Path("run").absolute()
    write_bytes(RunLayout(run).last_fit(), LastFit(folder=run.as_posix(), **last_fit).model_dump_json().encode())
    return find_labels(run, FitOptions(labels=str(Path(labels).absolute()), videos=str(Path("clips").absolute())))


def test_labels_are_found_whether_or_not_they_moved_with_the_videos() -> None:
    for name in ("clips/moved.csv", "notes/a.csv", "notes/b.csv"):
        write_bytes(Path(name), b"")
    for labels, files, expected in [
        ("old/moved.csv", ["old/moved.csv"], "clips/moved.csv"),
        ("old/lost.csv", ["old/lost.csv"], "old/lost.csv"),
        ("old", [], "clips"),
        ("old", ["old/moved.csv"], "clips"),
        ("old", ["notes/a.csv"], "notes/a.csv"),
        ("old", ["notes/a.csv", "notes/b.csv"], "notes"),
        ("notes", ["notes/a.csv"], "notes"),
    ]:
        assert Path(found_labels(labels, label_files=[f"../{file}" for file in files])) == Path(expected).absolute()
