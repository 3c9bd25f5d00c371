"""Test that a journal resumes from a valid prefix, or from scratch, after a kill or a power cut."""

import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline_lib.artifacts.journal import Journal

ITEMS = [(f"v{index}", bytes([index]) * (7 * index % 40)) for index in range(8)]


def _fill(folder: Path, items: list[tuple[str, bytes]] = ITEMS, origin: str = "o") -> None:
    with Journal(folder / "a.h5", origin) as journal:
        for id, content in items:
            journal.store({"id": id}, [content[:3], content[3:]])


def _held(journal: Journal) -> list[tuple[str, bytes]]:
    blob, position, records = journal.blob.read_bytes(), 0, []
    for entry in journal.entries:
        records.append((entry.item["id"], blob[position : position + entry.num_bytes]))
        position += entry.num_bytes
    assert position == journal.num_bytes
    return records


def test_items_are_read_back_in_order_with_their_bytes(tmp_path: Path) -> None:
    _fill(tmp_path)
    with Journal(tmp_path / "a.h5", "o") as journal:
        assert journal.resumed == len(ITEMS) and _held(journal) == ITEMS
        journal.store({"id": "more"}, [b"x"])
        assert journal.resumed == len(ITEMS) and _held(journal) == [*ITEMS, ("more", b"x")]
        journal.remove()
    assert list(tmp_path.iterdir()) == []


def test_a_journal_from_a_different_origin_is_kept_until_that_origin_resumes(tmp_path: Path) -> None:
    _fill(tmp_path)
    with Journal(tmp_path / "a.h5", "p") as journal:
        assert journal.entries == [] and journal.blob.stat().st_size == 0
    with Journal(tmp_path / "a.h5", "o") as journal:
        assert _held(journal) == ITEMS


def test_entries_without_bytes_can_be_discarded(tmp_path: Path) -> None:
    with Journal(tmp_path / "a.h5", "o") as journal:
        journal.store({"id": "a"}, [b"aa"])
        journal.store({"id": "bad", "reason": "torn"})
        journal.store({"id": "b"}, [b"b"])
        journal.forget(lambda entry: "reason" in entry.item)
        journal.store({"id": "c"}, [b"cc"])
    with Journal(tmp_path / "a.h5", "o") as journal:
        assert _held(journal) == [("a", b"aa"), ("b", b"b"), ("c", b"cc")]


def test_a_partially_written_item_is_overwritten(tmp_path: Path) -> None:
    def broken() -> object:
        yield b"half"
        raise RuntimeError("the decoder died")

    with Journal(tmp_path / "a.h5", "o") as journal:
        journal.store({"id": "a"}, [b"aa"])
        with pytest.raises(RuntimeError):
            journal.store({"id": "bad"}, broken())  # type: ignore[arg-type]
        journal.store({"id": "b"}, [b"b"])
        assert [entry.item["id"] for entry in journal.entries] == ["a", "b"]
    with Journal(tmp_path / "a.h5", "o") as journal:
        assert _held(journal) == [("a", b"aa"), ("b", b"b")]


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(st.data())
def test_a_power_cut_leaves_a_valid_prefix(data: st.DataObject) -> None:
    """The last writes to the two files can reach the disk in any order, and can be torn, zeroed or lost."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        _fill(folder)
        part = folder / ".a.h5.part"
        safe = data.draw(st.integers(0, len(ITEMS)), label="items already on disk")
        lines = (part / "journal").read_bytes().splitlines(keepends=True)
        kept = {"blob": sum(len(content) for _, content in ITEMS[:safe]), "journal": sum(map(len, lines[:safe]))}
        for file, first in kept.items():
            content = bytearray((part / file).read_bytes())
            for _ in range(data.draw(st.integers(0, 3), label=f"damages of {file}")):
                if first >= len(content):
                    break
                start = data.draw(st.integers(first, len(content) - 1), label="from")
                stop = data.draw(st.integers(start + 1, len(content)), label="to")
                damage = data.draw(st.sampled_from(["cut", "zero", "swap"]), label="how")
                if damage == "cut":
                    del content[start:]
                elif damage == "zero":
                    content[start:stop] = bytes(stop - start)
                else:
                    middle = (start + stop) // 2
                    content[start:stop] = content[middle:stop] + content[start:middle]
            (part / file).write_bytes(content)
        if data.draw(st.booleans(), label="reorder complete lines"):
            left = (part / "journal").read_bytes().splitlines(keepends=True)
            late = data.draw(st.permutations(left[safe:]))
            (part / "journal").write_bytes(b"".join(left[:safe] + list(late)))
        with Journal(folder / "a.h5", "o") as journal:
            held = _held(journal)
            assert held == ITEMS[: len(held)] and len(held) >= safe
            assert journal.blob.stat().st_size == journal.num_bytes
            for id, content in ITEMS[len(held) :]:
                journal.store({"id": id}, [content])
        with Journal(folder / "a.h5", "o") as journal:
            assert _held(journal) == ITEMS
