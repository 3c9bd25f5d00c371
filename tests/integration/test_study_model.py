"""Check that the records of a study reflect what two people intended, whatever they do to their copies.

A Hypothesis state machine works on two laptops through the page's API and the command line. It compares the result with
a model that knows nothing about paths, digests, boxes or spans: a recording is a number and four
slots, each of which holds at most one bout. ``test_refit`` covers the step from records to models.
"""

import io
import shutil
import tempfile
from collections import Counter
from contextlib import redirect_stdout
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from study_files import SECONDS, Bout, refit, write_labels, write_recording

from flowdistill import UserError
from flowdistill.__main__ import main
from flowdistill.study.review.session import Session
from flowdistill.temporal.events import Recording
from pipeline_lib.artifacts import atomic
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table

NUM_SLOTS = 4
SLOT_SECONDS = SECONDS // NUM_SLOTS
# Recording 0 is never edited, so the label file always has both classes. Recordings 3 and 4 are the two arenas of video
# 3. Recording 5 is a duplicate of video 1, and exists only at times.
LEFT, RIGHT, DUPLICATE = 3, 4, 5
BOXES = {LEFT: "0,0,24,32", RIGHT: "24,0,24,32"}
SEEDS = st.integers(1, 5)
LISTED_SEEDS = st.integers(1, 2)
VIDEOS = st.sampled_from([1, 2, LEFT, DUPLICATE])
SLOTS = st.integers(0, NUM_SLOTS - 1)
LAPTOPS = st.integers(0, 1)
CODERS = st.sampled_from(["", "", "Ann", "Ben"])
LABELS = st.sampled_from(["rear", "walk"])
STEPS: Counter[str] = Counter()
# A step that probes videos takes as long as twenty edits.
now_and_then = precondition(lambda self: self.num_cheap_steps > 7)


def bout(label: str, slot: int, margin: float) -> Bout:
    return label, slot * SLOT_SECONDS + margin, (slot + 1) * SLOT_SECONDS - margin


@dataclass(frozen=True)
class Slot:
    bout: Bout | None = None
    is_done: bool = False


Slots = tuple[Slot, ...]
UNCODED: Slots = (Slot(),) * NUM_SLOTS


@dataclass(frozen=True)
class PageCoding:
    """One coder's work on one video.

    Attributes:
        base: What the label file said when the coder last edited.
        has_finished: Whether a slot has been marked as done.
    """

    slots: Slots | None = None
    base: Slots = UNCODED
    has_finished: bool = False


@dataclass
class Laptop:
    """One copy of the project, and what its user believes to be in it."""

    folder: Path
    paths: dict[int, str]
    quality: int = 2
    region_names: dict[int, str] = field(default_factory=lambda: {LEFT: "arena 1", RIGHT: "arena 2"})
    page: dict[tuple[int, str], PageCoding] = field(default_factory=dict)
    sessions: dict[str, Session] = field(default_factory=dict)

    @property
    def run(self) -> Path:
        return self.folder / "run"

    def session(self, coder: str = "") -> Session:
        if coder not in self.sessions:
            self.sessions[coder] = Session(self.run, coder or None)
        return self.sessions[coder]

    def path(self, seed: int) -> str:
        return self.paths[LEFT if seed == RIGHT else seed]

    def write_video(self, seed: int, **options: float) -> None:
        write_recording(
            self.folder / self.paths[seed], 1 if seed == DUPLICATE else seed, quality=self.quality, **options
        )

    def seed_of(self, text: str) -> int:
        """Identify a recording by its title, its id or the title of its record, which gives the box."""
        [seed] = [seed for seed, path in self.paths.items() if path.partition("/")[2].removesuffix(".mp4") in text]
        if seed != LEFT:
            return seed
        [seed] = [seed for seed, mark in (BOXES if "=" in text else self.region_names).items() if mark in text]
        return seed

    def recordings(self) -> dict[int, Recording]:
        session = self.session()
        session.store.refresh()
        return {self.seed_of(one.title): one for one in session.recordings.codings.recordings()}


def file_name(number: int, is_shared: bool) -> str:
    """Name a video by a number, which is only in its folder if the camera gives all files the same name."""
    return f"{number:03}x/cam.mp4" if is_shared else f"{number:03}x.mp4"


def command(*words: object) -> int:
    with redirect_stdout(io.StringIO()):
        return main(list(map(str, words)))


class Study(RuleBasedStateMachine):
    """Two copies of a study. Ben codes on the second, and sends his labels to the first. Other files are shared."""

    def __init__(self) -> None:
        super().__init__()
        self.root = Path(tempfile.mkdtemp())
        self.numbers = count(10)
        self.num_cheap_steps = 0
        self.laptops: list[Laptop] = []
        self.listed = dict.fromkeys(range(6), UNCODED)
        self.listed[0] = (Slot(bout("rear", 0, 0.5), True), Slot(bout("walk", 1, 0.5), True), *[Slot(None, True)] * 2)
        self.listed[1] = self.listed[0]
        self.subjects = {seed: f"rat{seed}" for seed in range(6)}
        self.test_seed: int | None = None

    def teardown(self) -> None:
        shutil.rmtree(self.root)

    def write_sources(self, laptop: Laptop) -> None:
        bouts = {}
        for seed, path in laptop.paths.items():
            slots = self.listed[seed]
            bouts[path] = None if slots == UNCODED else [slot.bout for slot in slots if slot.bout]
        write_labels(laptop.folder / self.label_file, bouts)

        rows = ["file,region,subject,subset"]
        for seed in [*laptop.paths, RIGHT]:
            subset = "test" if seed == self.test_seed else ""
            rows.append(f"../{laptop.path(seed)},{laptop.region_names.get(seed, '')},{self.subjects[seed]},{subset}")
        (laptop.run / "sheet.csv").write_text("\n".join(rows))
        regions = [f"{laptop.paths[LEFT]},{name},{BOXES[seed]}" for seed, name in laptop.region_names.items()]
        (laptop.run / "regions.csv").write_text("\n".join(["path,region,left,top,width,height", *regions]))
        laptop.sessions.clear()

    @initialize(suffix=st.sampled_from(["csv", "boris"]), has_equal_names=st.booleans())
    def start(self, suffix: str, has_equal_names: bool) -> None:
        self.label_file = f"labels.{suffix}"
        first = Laptop(self.root / "first", {seed: f"videos/{file_name(seed, has_equal_names)}" for seed in range(4)})
        first.run.mkdir(parents=True)
        for seed in first.paths:
            first.write_video(seed)
        self.write_sources(first)
        refit(first.folder / self.label_file, first.run)
        self.laptops = [first, Laptop(shutil.copytree(first.folder, self.root / "second"), dict(first.paths))]

    # The model of what the user meant.

    def in_file(self, seed: int, coder: str) -> Slots:
        return UNCODED if coder else self.listed[seed]

    def owns(self, coding: PageCoding) -> bool:
        return coding.slots is not None and (coding.slots != coding.base or coding.has_finished)

    def current(self, laptop: Laptop, seed: int, coder: str) -> Slots:
        coding = laptop.page.get((seed, coder), PageCoding())
        return coding.slots if self.owns(coding) else self.in_file(seed, coder)

    def conflicts(self, laptop: Laptop) -> set[int]:
        codings = {seed: laptop.page.get((seed, ""), PageCoding()) for seed in self.listed}
        return {
            seed for seed, one in codings.items() if self.owns(one) and self.listed[seed] not in (one.base, one.slots)
        }

    def allowed_bouts(self, laptop: Laptop, seed: int, slot: int) -> set[Bout | None]:
        """The coder who has finished the most decides. A bout in unfinished time counts only if nobody finished it."""
        codings = [self.current(laptop, seed, coder) for coder in ("", "Ann", "Ben")]
        finished = {coding: sum(one.is_done for one in coding) for coding in codings if coding[slot].is_done}
        return {coding[slot].bout for coding, size in finished.items() if size == max(finished.values())}

    # The steps.

    def edit(self, laptop: Laptop, seed: int, coder: str, slot: int, new: Slot, is_undone: bool) -> None:
        """Change one slot on the page."""
        laptop = self.laptops[1] if coder == "Ben" else laptop
        if not coder and any(self.current(laptop, seed, name) != UNCODED for name in ("Ann", "Ben")):
            # Without a name, the page would edit the labels of whoever is the primary coder.
            coder = "Ann"
        slots = self.current(laptop, seed, coder)
        old = slots[slot]
        new = Slot(old.bout, True) if new.is_done else Slot(new.bout, old.is_done)
        edits = []
        if new.bout != old.bout:
            for action, one in [("delete", old.bout), ("add", new.bout)]:
                edits += [{"action": action, "label": one[0], "start": one[1], "end": one[2]}] if one else []
        elif new != old:
            edits = [{"action": "reviewed", "start": slot * SLOT_SECONDS, "end": (slot + 1) * SLOT_SECONDS}]
        session = laptop.session(coder)
        handles = [key for key, video in session.labels.videos.items() if laptop.seed_of(video.name) == seed]
        if not edits or not handles:
            return

        requests = [edit | {"video": handles[0]} for edit in edits]
        if not coder and seed in self.conflicts(laptop):
            with pytest.raises(UserError):
                session.save(requests)
            return
        step = session.save(requests)
        before = laptop.page.get((seed, coder), PageCoding())
        coding = before
        if is_undone:
            session.undo(step)
        else:
            coding = replace(
                coding,
                slots=(*slots[:slot], new, *slots[slot + 1 :]),
                base=self.in_file(seed, coder),
                has_finished=(before.has_finished and self.owns(before)) or new.is_done != old.is_done,
            )
        laptop.page[seed, coder] = coding
        STEPS["edits"] += 1

    @rule(index=LAPTOPS, seed=SEEDS, coder=CODERS, slot=SLOTS, label=LABELS, undo=st.sampled_from([0, 0, 0, 1]))
    def add_bout(self, index: int, seed: int, coder: str, slot: int, label: str, undo: int) -> None:
        margin = 0.5 if slot % 2 else 0.625
        self.edit(self.laptops[index], seed, coder, slot, Slot(bout(label, slot, margin)), bool(undo))

    @rule(index=LAPTOPS, seed=SEEDS, coder=CODERS, slot=SLOTS, undo=st.booleans())
    def delete_bout(self, index: int, seed: int, coder: str, slot: int, undo: bool) -> None:
        self.edit(self.laptops[index], seed, coder, slot, Slot(), undo)

    @rule(index=LAPTOPS, seed=SEEDS, coder=CODERS, slots=st.sampled_from([(0, 1), (2, 3), (0, 1, 2, 3)]))
    def finish(self, index: int, seed: int, coder: str, slots: tuple[int, ...]) -> None:
        for slot in slots:
            self.edit(self.laptops[index], seed, coder, slot, Slot(None, True), is_undone=False)

    @rule(seed=SEEDS, slot=SLOTS, label=LABELS, coder=CODERS)
    def edit_both_copies(self, seed: int, slot: int, label: str, coder: str) -> None:
        self.add_bout(0, seed, coder, slot, label, undo=0)
        self.add_bout(1, seed, coder, seed % NUM_SLOTS, "walk", undo=0)

    @rule(seed=SEEDS, slot=SLOTS, label=LABELS)
    def edit_and_send(self, seed: int, slot: int, label: str) -> None:
        self.add_bout(1, seed, "Ben", slot, label, undo=0)
        self.send()

    @rule(index=LAPTOPS, seed=LISTED_SEEDS, slot=SLOTS, label=LABELS)
    def add_bout_in_both_places(self, index: int, seed: int, slot: int, label: str) -> None:
        self.add_bout(index, seed, "", slot, label, undo=0)
        self.change_label_file(seed, slot, label)

    @rule(seed=LISTED_SEEDS, slot=SLOTS, label=LABELS)
    def change_label_file(self, seed: int, slot: int, label: str) -> None:
        slots = [Slot(one.bout, True) for one in self.listed[seed]]
        added = Slot(bout(label, slot, 0.5), True)
        slots[slot] = Slot(None, True) if slots[slot] == added else added
        self.listed[seed] = tuple(slots) if any(one.bout for one in slots) else UNCODED
        for laptop in self.laptops:
            self.write_sources(laptop)

    @rule(seed=LISTED_SEEDS, subject=st.sampled_from(["rat0", "rat1", "rat2", "rat3"]), is_test=st.booleans())
    def change_sheet(self, seed: int, subject: str, is_test: bool) -> None:
        self.subjects[seed] = "held out" if is_test else subject
        if self.test_seed not in (None, seed) and is_test:
            self.subjects[self.test_seed] = subject
        self.test_seed = seed if is_test else None if self.test_seed == seed else self.test_seed
        for laptop in self.laptops:
            self.write_sources(laptop)

    @rule()
    def swap_region_names(self) -> None:
        for laptop in self.laptops:
            laptop.region_names = {LEFT: laptop.region_names[RIGHT], RIGHT: laptop.region_names[LEFT]}
            self.write_sources(laptop)
        self.send()
        STEPS["swaps of region names"] += 1

    @now_and_then
    @rule(is_shared=st.booleans())
    def add_or_remove_a_duplicate(self, is_shared: bool) -> None:
        self.num_cheap_steps = 0
        if any(seed == DUPLICATE for laptop in self.laptops for seed, _ in laptop.page):
            return
        # The name sorts before that of the original.
        name = f"-{file_name(next(self.numbers), is_shared)}"
        for laptop in self.laptops:
            if DUPLICATE in laptop.paths:
                (laptop.folder / laptop.paths.pop(DUPLICATE)).unlink()
            else:
                laptop.paths[DUPLICATE] = f"{laptop.paths[0].partition('/')[0]}/{name}"
                laptop.write_video(DUPLICATE)
            self.write_sources(laptop)
            self.check_folds(laptop)
        STEPS["duplicates"] += 1

    @rule(index=LAPTOPS, side=st.sampled_from(["page", "file"]))
    def resolve(self, index: int, side: str) -> None:
        laptop = self.laptops[index]
        assert command("resolve", laptop.run, f"--{side}", "all") == 0
        for seed in self.conflicts(laptop):
            coding = laptop.page[seed, ""]
            kept = replace(coding, base=self.listed[seed])
            kept = kept if side == "page" else PageCoding()
            laptop.page[seed, ""] = kept
            STEPS["resolved conflicts"] += 1

    def send(self) -> None:
        first, second = self.laptops
        if "Ben" in second.session().recordings.coders():
            file = first.folder / "ben.csv"
            file.write_bytes(second.session().merged_labels("Ben"))
            first.page |= {key: coding for key, coding in second.page.items() if key[1] == "Ben"}
            self.check_folds(first, more_labels=[file])
            STEPS["exchanges"] += 1

    @now_and_then
    @rule(moves=st.booleans())
    def compress(self, moves: bool) -> None:
        self.num_cheap_steps = 0
        laptop = self.laptops[0]
        self.check_folds(laptop)
        old_folder = laptop.folder / laptop.paths[0].partition("/")[0]
        folder = laptop.folder / f"small{next(self.numbers)}" if moves else old_folder
        laptop.quality = laptop.quality % 5 + 2
        laptop.paths = {seed: f"{folder.name}/{path.partition('/')[2]}" for seed, path in laptop.paths.items()}
        for seed in laptop.paths:
            laptop.write_video(seed)
        if moves:
            shutil.rmtree(old_folder)
        with pytest.raises(UserError, match="--accept-replacement"):
            refit(run=laptop.run)
        self.check_folds(laptop, accept=["all"])
        STEPS["replacements"] += 1

    @now_and_then
    @rule(seed=VIDEOS, is_shared=st.booleans())
    def rename(self, seed: int, is_shared: bool) -> None:
        self.num_cheap_steps = 0
        name = file_name(next(self.numbers), is_shared)
        for laptop in self.laptops:
            if seed in laptop.paths:
                folder = laptop.folder / laptop.paths[seed].partition("/")[0]
                (folder / name).parent.mkdir(exist_ok=True)
                (laptop.folder / laptop.paths[seed]).rename(folder / name)
                laptop.paths[seed] = f"{folder.name}/{name}"
                self.check_folds(laptop)
                STEPS["renames"] += 1

    @now_and_then
    @rule(first=LISTED_SEEDS, second=st.sampled_from([2, LEFT]))
    def swap_names_and_correct_the_labels(self, first: int, second: int) -> None:
        self.num_cheap_steps = 0
        if first == 1 and DUPLICATE in self.laptops[0].paths:
            # Nothing but its name tells a video from its duplicate.
            return
        for laptop in self.laptops:
            laptop.paths[first], laptop.paths[second] = laptop.paths[second], laptop.paths[first]
            for seed in (first, second):
                laptop.write_video(seed)
            self.write_sources(laptop)
            self.check_folds(laptop, accept=["all"])

    @now_and_then
    @rule(index=LAPTOPS, seed=st.sampled_from([2, LEFT]))
    def trim_by_mistake(self, index: int, seed: int) -> None:
        self.num_cheap_steps = 0
        laptop = self.laptops[index]
        self.check_folds(laptop)
        if not laptop.recordings()[seed].annotated:
            return
        path = laptop.folder / laptop.paths[seed]
        laptop.write_video(seed, seconds=SECONDS - 0.5)
        with pytest.raises(UserError, match=path.name):
            refit(run=laptop.run)
        laptop.write_video(seed)

    @now_and_then
    @rule(index=LAPTOPS)
    def fit(self, index: int) -> None:
        self.num_cheap_steps = 0
        self.check_folds(self.laptops[index])

    def check_folds(self, laptop: Laptop, **options: object) -> None:
        laptop.sessions.clear()
        if self.conflicts(laptop):
            with pytest.raises(UserError, match="resolve"):
                refit(run=laptop.run, **options)
            return
        spec = refit(run=laptop.run, **options)
        STEPS["comparisons of folds"] += 1
        folds = {}
        for row in read_table(spec.manifest / MANIFEST).to_pylist():
            seed = laptop.seed_of(row["id"])
            is_coded = any(self.current(laptop, seed, coder) != UNCODED for coder in ("", "Ann", "Ben"))
            expected = "unlabeled" if not is_coded else "validation" if seed == self.test_seed else "train"
            assert row[f"subset_{spec.final_split}"] == expected
            subsets = [row[f"subset_{fold}"] for fold in spec.folds]
            if is_coded:
                assert folds.setdefault(self.subjects[seed], subsets) == subsets
                assert seed != self.test_seed or not any(subsets)

    @invariant()
    def records_match(self) -> None:
        STEPS["steps"] += 1
        self.num_cheap_steps += 1
        for laptop in self.laptops:
            codings = laptop.session().codings
            assert {laptop.seed_of(conflict.name) for conflict in codings.conflicts()} == self.conflicts(laptop)
            assert not codings.unused_records()
            for seed, recording in laptop.recordings().items():
                assert recording.subject == self.subjects[seed]
                self.compare(laptop, seed, recording)

    def compare(self, laptop: Laptop, seed: int, recording: Recording) -> None:
        for coder in ("", "Ann", "Ben"):
            slots = self.current(laptop, seed, coder)
            coded = recording.coded_by(coder)
            assert [event[:3] for event in coded.events] == [slot.bout for slot in slots if slot.bout]
            is_done = [any(start <= SLOT_SECONDS * slot < end for start, end in coded.annotated) for slot in range(4)]
            assert is_done == [slot.is_done for slot in slots]

        for slot in range(NUM_SLOTS):
            bouts = [event[:3] for event in recording.events if event.start // SLOT_SECONDS == slot]
            allowed = self.allowed_bouts(laptop, seed, slot)
            if not allowed:
                stray = {self.current(laptop, seed, coder)[slot].bout for coder in ("", "Ann", "Ben")}
                allowed = stray - {None} or {None}
            assert len(bouts) <= 1 and next(iter(bouts), None) in allowed


@pytest.fixture(autouse=True)
def without_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(atomic, "fsync_path", lambda _: None)


@pytest.mark.timeout(0)
@pytest.mark.parametrize(
    "num_steps", [pytest.param(100, marks=pytest.mark.slow), pytest.param(2000, marks=pytest.mark.soak)]
)
def test_the_records_reflect_what_the_users_intended(num_steps: int) -> None:
    # Shrinking would repeat thousands of steps.
    options = {"phases": [Phase.generate], "suppress_health_check": list(HealthCheck), "report_multiple_bugs": False}
    limits = settings(derandomize=num_steps < 1000, max_examples=4, stateful_step_count=50, **options)
    STEPS.clear()
    while STEPS["steps"] < num_steps:
        run_state_machine_as_test(Study, settings=limits)
        print(dict(STEPS), flush=True)
