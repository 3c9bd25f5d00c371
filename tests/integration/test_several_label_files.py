"""Check that each label file labels the same content beside others as it does alone, whatever is moved.

Every folder of a generated project has videos of the same names. Each video has its own content and its own class, so
the expected labels are known without reading any path. Nothing is trained; ``test_refit`` covers that step.
"""

import shutil
import tempfile
from itertools import count
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test
from study_files import recording_bytes, refit, write_labels, write_recording

from flowdistill import UserError
from flowdistill.runs.spec import FitSpec
from flowdistill.study.review.session import Session
from pipeline_lib.artifacts import atomic
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table

DAYS = st.integers(0, 2)
RATS = st.integers(0, 2)
SPELLINGS = st.sampled_from(["{video}.mp4", "{video}", "C:/Users/me/{folder}/{video}.mp4", "../{folder}/{video}.mp4"])
FILES = st.tuples(SPELLINGS, st.sampled_from([".csv", ".boris"]), st.sets(RATS, min_size=1))


class Days(RuleBasedStateMachine):
    """A project with three folders, each of which has three videos and a label file for some of them."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        self.kind = kind
        self.root = Path(tempfile.mkdtemp())
        self.project = self.root / "project"
        self.run = "run"
        self.numbers = count()
        self.videos: dict[int, str] = {}
        self.files: dict[str, set[int]] = {}
        self.has_moved = False

    def teardown(self) -> None:
        shutil.rmtree(self.root)

    def write_day(self, day: int, subfolder: str, spelling: str, suffix: str, rats: set[int]) -> None:
        folder = f"day{day}"
        seeds = {}
        for rat in range(3):
            seed = 3 * day + rat
            self.videos[seed] = f"{folder}/{subfolder}rat{rat}.mp4"
            write_recording(self.project / self.videos[seed], seed)
            if rat in rats:
                seeds[spelling.format(folder=folder, video=f"{subfolder}rat{rat}")] = seed

        file = f"{folder}/labels{'.csv' if self.kind == 'clips' else suffix}"
        self.files[file] = set(seeds.values())
        if self.kind == "clips":
            rows = [f"{path},class{seed}" for path, seed in seeds.items()]
            (self.project / file).write_text("\n".join(["path,label", *rows]))
        else:
            write_labels(self.project / file, {path: [(f"class{seed}", 1, 3)] for path, seed in seeds.items()})

    def check(self, spec: FitSpec, files: list[str]) -> None:
        seeds = {recording_bytes(seed): seed for seed in self.videos}
        labeled = []
        for row in read_table(spec.manifest / MANIFEST).to_pylist():
            assert row["status"] == "accepted" and Path(row["path"]).is_relative_to(self.project)
            seed = seeds[Path(row["path"]).read_bytes()]
            assert set(row["labels"]) - {"background"} == {f"class{seed}"}
            labeled.append(seed)
        assert sorted(labeled) == sorted(seed for file in files for seed in self.files[file])

    @initialize(
        files=st.tuples(FILES, FILES, FILES),
        order=st.permutations(range(3)),
        subfolder=st.sampled_from(["", "videos/"]),
    )
    def start(self, files: tuple[tuple[str, str, set[int]], ...], order: list[int], subfolder: str) -> None:
        for day in order:
            self.write_day(day, subfolder, *files[day])
        first, second, _ = self.files
        self.check(refit(self.project / second, self.root / "alone"), [second])
        self.in_run = [first, second]
        self.check(
            refit(self.project / first, self.project / self.run, more_labels=[self.project / second]), self.in_run
        )

    @rule(adds_file=st.booleans())
    def fit(self, adds_file: bool = False) -> None:
        added = list(self.files)[2:] if adds_file and len(self.in_run) == 2 else []
        self.in_run += added
        self.check(refit(run=self.project / self.run, more_labels=[self.project / file for file in added]), self.in_run)
        self.has_moved = False

    @rule(day=DAYS, rat=RATS, keeps_name=st.booleans(), fits=st.booleans())
    def move_video(self, day: int, rat: int, keeps_name: bool, fits: bool) -> None:
        seeds = sorted(self.files[self.in_run[day % len(self.in_run)]])
        seed = seeds[rat % len(seeds)]
        number = next(self.numbers)
        name = f"{number}/rat{seed % 3}.mp4" if keeps_name else f"{number}.mp4"
        path = f"day{seed // 3}/{name}"
        (self.project / path).parent.mkdir(exist_ok=True)
        (self.project / self.videos[seed]).rename(self.project / path)
        self.videos[seed] = path
        if fits:
            self.fit()

    @precondition(lambda self: not self.has_moved)
    @rule(copy=st.booleans(), folder=st.sampled_from(["", "archive"]))
    def move_project(self, copy: bool, folder: str) -> None:
        target = self.root / folder / f"project{next(self.numbers)}"
        (shutil.copytree if copy else shutil.move)(self.project, target)
        self.project = target
        self.has_moved = True

    @precondition(lambda self: not self.has_moved)
    @rule(folder=st.sampled_from(["", "runs/"]))
    def move_run(self, folder: str) -> None:
        run = f"{folder}run{next(self.numbers)}"
        shutil.move(self.project / self.run, self.project / run)
        self.run = run
        self.has_moved = True

    @rule(day=DAYS)
    def lose_label_file(self, day: int) -> None:
        file = self.project / self.in_run[day % len(self.in_run)]
        backup = file.rename(self.root / "backup")
        with pytest.raises(UserError) as error:
            refit(run=self.project / self.run)
        assert str(error.value).startswith(file.as_posix())
        backup.rename(file)
        self.fit()


@pytest.mark.parametrize("kind", ["clips", "recordings"])
@pytest.mark.parametrize(
    "num_examples", [2, pytest.param(15, marks=pytest.mark.slow), pytest.param(300, marks=pytest.mark.soak)]
)
def test_each_file_labels_the_same_content_as_it_does_alone(
    kind: str, num_examples: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(atomic, "fsync_path", lambda _: None)
    options = {"phases": [Phase.generate], "suppress_health_check": list(HealthCheck), "report_multiple_bugs": False}
    limits = settings(derandomize=num_examples < 100, max_examples=num_examples, stateful_step_count=10, **options)
    run_state_machine_as_test(lambda: Days(kind), settings=limits)


def test_a_region_applies_only_to_the_video_on_which_it_was_drawn(tmp_path: Path) -> None:
    files = [tmp_path / f"day{day}/labels.csv" for day in range(2)]
    for seed, file in enumerate(files):
        write_recording(file.with_name("rat.mp4"), seed)
        write_labels(file, {"rat.mp4": [("walk", 1, 3)]})
    refit(files[0], tmp_path / "run", more_labels=files[1:])

    session = Session(tmp_path / "run")
    first, second = session.labels.videos.values()
    session.set_regions(second, {"nest": [1, 2, 20, 24]}, for_all=False)
    assert session.regions(second) and not session.regions(first)
