"""Rows of the edit log, and the classes that follow from them."""

import pytest

from flowdistill.labels.edits import (
    Edit,
    accepted_clips,
    class_styles,
    current_names,
    edit_classes,
    follow_renames,
    logged_renames,
    missing_classes,
    parse_edit,
    read_log,
    to_csv,
    without_undone,
)
from pipeline_lib.utils.errors import UserError

ROW = {"action": "add", "content": "digest", "label": "walk", "start": "0", "end": "2"}


@pytest.mark.parametrize(
    "cell", [{"content": ""}, {"label": "a| "}, {"end": ""}, {"start": "3"}, {"start": "-0.5"}, {"end": "inf"}], ids=str
)
def test_an_invalid_row_is_named_with_its_column(cell):
    with pytest.raises(UserError, match=f"line 7.*{next(iter(cell))}"):
        parse_edit(ROW | cell, "line 7")


def test_a_log_is_read_as_it_was_written(tmp_path):
    path = tmp_path / "edits.csv"
    assert read_log(path) == []

    edits = [parse_edit(ROW, ""), Edit(id=1, action="rename", label="walk", name='a, "b"')]
    path.write_bytes(to_csv(Edit.model_fields, [edit.model_dump() for edit in edits]))
    assert read_log(path) == edits


def test_classes_keep_their_order_through_renaming_merging_and_deleting():
    edits = [
        Edit(action="define", label="e"),
        Edit(action="label", content="digest", label="f|a"),
        Edit(action="reject", content="digest", label="z", start=0, end=1),
        *(Edit(action="rename", label=old, name=new) for old, new in [("a", "x"), ("x", "y"), ("b", "c"), ("d", "")]),
    ]
    assert edit_classes("abcd", edits) == ["y", "c", "e", "f"]
    assert current_names("abcdz", "abcd", edits) == {"a": "y", "b": "c", "c": "c"}
    assert current_names("a", "abcd", [*edits, Edit(action="define", label="a")]) == {"a": "a"}


def rename(label: str, name: str) -> Edit:
    return Edit(action="rename", label=label, name=name)


def test_redo_restores_only_its_own_step():
    steps = [Edit(id=id, action="define", label=label) for id, label in enumerate("abc", 1)]
    log = [*steps, Edit(id=3, action="undo"), Edit(id=2, action="undo"), Edit(id=2, action="redo")]
    assert without_undone(log) == steps[:2]


def test_a_label_stays_an_accepted_suggestion_until_it_is_changed():
    accepted = Edit(action="label", content="clip", label="b", source="accepted")
    for action, label, stays in [
        ("label", "b", 1),
        ("skip", "", 1),
        ("label", "a", 0),
        ("label", "c", 0),
        ("unlabel", "", 0),
    ]:
        assert len(accepted_clips([accepted, Edit(action=action, content="clip", label=label)])) == stays
    assert not accepted_clips([parse_edit(ROW | {"source": "accepted"}, "")])
    assert not accepted_clips([accepted.model_copy(update={"source": "blind"})])


def test_edits_follow_a_chain_of_renames_to_a_class_of_the_label_file():
    edits = [
        Edit(action="label", content="clip", label="old|new|lost"),
        rename("old", "interim"),
        rename("interim", "new"),
    ]
    assert missing_classes([], edits) == []
    assert missing_classes(["new"], edits) == ["old", "lost"]
    assert logged_renames(["new"], edits) == {"old": "new"}

    coder = Edit(action="train", name="old")
    followed = follow_renames([edits[0], rename("other", "old"), coder], {"old": "new"})
    assert [(edit.label, edit.name) for edit in followed] == [("new|lost", ""), ("other", "new"), ("", "old")]


def test_removing_a_key_gives_it_to_no_other_class():
    styles = class_styles("abc", [Edit(action="key", label=label) for label in ("a", "b", "gone")])
    assert [style.key for style in styles.values()] == ["", "", "3"]
    assert len({style.color for style in styles.values()}) == 3
