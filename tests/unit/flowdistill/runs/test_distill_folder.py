"""Test how a folder of ``flowdistill distill`` names its models, and which options it refuses to save."""

import shutil
from pathlib import Path

import pytest
import yaml
from small_fit import write_clips

from flowdistill import load_model
from flowdistill.cli.app import run
from flowdistill.runs.distill_folder import DistillFolder
from flowdistill.workflow.distill_config import updated_config, write_config
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.orchestration.load_config import library_project
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.utils.errors import UserError


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> DistillFolder:
    """Return the configured folder ``d3d`` in the working folder. Its videos are empty files."""
    monkeypatch.chdir(tmp_path)
    for label in ("jump", "run"):
        Path("clips", label).mkdir(parents=True)
        for name in "abcde":
            Path("clips", label, f"{label}{name}.mp4").touch()
    settings = {"preset": "small", "distill_weight": [0.5, 10], "seeds": [3, 1], "controls": True}
    folder = DistillFolder(Path("d3d"))
    write_config(
        folder.config_file, updated_config(folder, [Path("clips")], None, [{"distillations": {"mine": settings}}])
    )
    return folder


def test_short_names_lead_to_the_planned_experiments_in_a_moved_folder(folder: DistillFolder) -> None:
    moved = folder.path.rename("moved")
    plan = DistillFolder.find(moved).plan()
    assert plan.layout.root == moved.resolve() / "output"

    def replicate(name: str):
        return plan.replicate(DistillFolder.find(moved / name).experiment())

    assert replicate("").members == [replicate("baseline"), replicate("two_phase"), replicate("encoder")]
    assert [replicate(name).objective.distill_weight for name in ("d3d", "d3d_10")] == [0.5, 10]
    assert DistillFolder.find(moved / "flow").target() == "distill_mine/flow"
    assert DistillFolder.find(moved / "distill.yaml") is None
    with pytest.raises(UserError, match="baseline"):
        load_model(moved / "base")
    with pytest.raises(UserError, match=r"seed 3.*distill moved"):
        load_model(moved)


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ("--epoch 3", "--epochs"),
        ("--cores x", "cores"),
        ("--set epochs=3", r"overrides\.epochs=3"),
        ("--set output=elsewhere", "--output"),
        ("--epochs 3 --lr -1", "lr"),
        ("--epochs 3 --model r3d18", "r3d_18"),
        ("--set datasets.mine.validation_fraction=0", "flowdistill fit"),
        ("--epochs 3 --list-untracked", "gc"),
    ],
)
def test_a_rejected_command_saves_nothing(folder: DistillFolder, options: str, remedy: str) -> None:
    before = folder.config_file.read_text()
    with pytest.raises(UserError, match=remedy):
        run(["distill", "d3d", *options.split()])
    assert folder.config_file.read_text() == before


def test_accepted_options_reach_the_recipes_of_the_next_call(folder: DistillFolder) -> None:
    options = (
        "--epochs 8 --lr 0.012 --batch-size 4 --folds 2 --device cpu --set datasets.mine.horizontal_flip=forbidden"
    )
    assert run(["distill", "d3d", *options.split(), "--set", "trial=true", "--list-rules"]) == 0

    plan = DistillFolder(folder.path).plan()
    baseline = plan.replicate("distill_mine_baseline", split=2).training
    assert (baseline.recipe.epochs, baseline.recipe.schedule.lr, baseline.recipe.global_batch_size) == (8, 0.012, 4)
    assert (baseline.hardware.device, baseline.horizontal_flip) == ("cpu", "forbidden")
    teacher = plan.replicate("distill_mine_teacher").recipe
    assert (teacher.epochs, teacher.schedule.lr) == (4, 0.006)


@pytest.mark.parametrize("command", ["predict d3d clips", "export d3d/baseline", "results d3d", "gc d3d", "run d3d"])
def test_a_folder_from_somebody_else_runs_no_code(folder: DistillFolder, command: str) -> None:
    plugin = folder.path.absolute() / "foreign.py"
    plugin.write_text("open('executed', 'w').close()\n")
    folder.config_file.write_text(yaml.safe_dump(folder.values | {"plugins": [str(plugin)]}))
    with pytest.raises(UserError, match="flowdistill trust"):
        run(command.split())
    assert not Path("executed").exists()


def test_the_advice_on_a_missing_column_works_in_a_dry_run_that_is_short_and_saves_nothing(
    folder: DistillFolder, capfd
) -> None:
    rows = [f"{path},{path.parent.name}" for path in sorted(Path("clips").glob("*/*"))]
    Path("labels.csv").write_text("\n".join(["path,what", *rows]))
    command = ["distill", "labels.csv", "-o", str(folder.path), "--dry-run"]
    with pytest.raises(UserError, match=r"datasets\.mine\.columns\.ROLE=NAME"):
        run(command)

    files = {path: path.stat().st_mtime_ns for path in Path().rglob("*")}
    assert run([*command, "--set", "datasets.mine.columns.label=what"]) == 0
    assert {path: path.stat().st_mtime_ns for path in Path().rglob("*")} == files
    screen = "".join(capfd.readouterr())
    assert len(screen.splitlines()) <= 24
    assert all(word in screen for word in ("labels.csv", "small", "train_teacher"))


@pytest.mark.parametrize("transfer", [shutil.copytree, shutil.move])
@pytest.mark.parametrize(
    ("source", "destination", "expected_folder", "expected_project"),
    [
        ("study", "other", "other/d3d", "other"),
        ("study", "far/away/study", "far/away/study/d3d", "far/away/study"),
        ("study/d3d", "study/first_try", "study/first_try", "study"),
        ("study/d3d", "far/away/first_try", "far/away/first_try", "study"),
    ],
)
def test_paths_follow_a_moved_or_copied_folder(
    folder: DistillFolder, transfer, source: str, destination: str, expected_folder: str, expected_project: str
) -> None:
    Path("far/away").mkdir(parents=True)
    shutil.copytree("clips", "study/clips")
    Path("study/labels.csv").write_text("path,label\nclips/run/runa.mp4,run\n")
    Path("link").symlink_to("study")
    original = DistillFolder(Path("study/d3d"))
    write_config(original.config_file, updated_config(original, [Path("link/labels.csv")], None))
    assert str(Path.cwd()) not in original.config_file.read_text()

    transfer(source, destination)
    moved = DistillFolder(Path(expected_folder))
    project = Path(expected_project).resolve()
    for _ in range(2):
        plan = load_plan(library_project(), [moved.config_file], requested=[])
        dataset = plan.configuration.datasets["mine"]
        assert plan.layout == moved.layout
        assert (dataset.annotations, dataset.videos) == ({"train": str(project / "labels.csv")}, [str(project)])
        write_config(moved.config_file, updated_config(moved, [], None))


def test_a_copy_without_its_table_does_not_read_the_original(folder: DistillFolder) -> None:
    shutil.copytree("clips", "study/clips")
    Path("study/labels.csv").write_text("path,label\nclips/run/runa.mp4,run\n")
    original = DistillFolder(Path("study/d3d"))
    write_config(original.config_file, updated_config(original, [Path("study/labels.csv")], None))

    shutil.copytree("study", "copy")
    Path("copy/labels.csv").unlink()
    with pytest.raises(UserError, match=r"copy/labels\.csv"):
        run(["distill", "copy/d3d", "--dry-run"])


@pytest.mark.parametrize("arguments", ["d3d/split.csv -o d3d --videos clips", "clips -o notes"])
def test_no_table_of_the_user_is_overwritten(folder: DistillFolder, arguments: str) -> None:
    Path("notes").mkdir()
    for name in ("d3d", "notes"):
        Path(name, "split.csv").write_text("path,label\nrun/runa.mp4,run\n")
    with pytest.raises(UserError, match=r"overwrite.*split\.csv"):
        run(["distill", *arguments.split(), "--dry-run"])


@pytest.mark.slow
@pytest.mark.parametrize("source", ["clips", "labels.csv"])
def test_only_labeled_videos_make_the_manifest_stale(
    source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    write_clips(Path("clips"), range(5))
    videos = sorted(Path("clips").glob("*/*"))
    Path("labels.csv").write_text("".join(["path,label\n", *(f"{path},{path.parent.name}\n" for path in videos)]))
    assert run(["distill", source, "-o", "d3d", "--cores", "1", "--until", "manifest"]) == 0

    folder = DistillFolder(Path("d3d"))
    write_bytes(folder.plan().replicate(folder.experiment()).metrics[0], b"{}")

    def blames_the_manifest() -> bool:
        caplog.clear()
        folder.warn_if_stale()
        # The metrics are made up, so some job is always pending.
        assert "stale" in caplog.text
        return "manifests/" in caplog.text

    shutil.copy(videos[0], "clips/unrelated.mp4")
    assert not blames_the_manifest()
    shutil.copy(videos[0], videos[1])
    assert blames_the_manifest()
