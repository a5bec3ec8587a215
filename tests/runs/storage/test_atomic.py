"""Atomic writes replace files and folders completely or leave them unchanged."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path

import pytest

from simdist._src.runs.storage import atomic
from simdist._src.runs.storage.atomic import atomic_file, atomic_file_set, atomic_folder, replace_files, was_replacing


def texts(folder: Path) -> dict[str, str]:
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def fail(writing: AbstractContextManager[Path], error: BaseException) -> None:
    """Write half of something, and fail."""
    with writing as draft:
        (draft / "table" if draft.is_dir() else draft).write_text("ne")
        raise error


def test_a_file_is_replaced_whole_or_not_at_all(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("old")
    with pytest.raises(OSError, match="full"):
        fail(atomic_file(tmp_path / "a"), OSError("full"))
    assert texts(tmp_path) == {"a": "old"}
    with atomic_file(tmp_path / "a") as draft:
        draft.write_text("new")
        assert (tmp_path / "a").read_text() == "old"
    assert texts(tmp_path) == {"a": "new"}


def test_a_folder_is_replaced_whole_or_not_at_all(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "old").write_text("old")
    with pytest.raises(KeyboardInterrupt):
        fail(atomic_folder(tmp_path / "a"), KeyboardInterrupt())
    assert texts(tmp_path) == {"a/old": "old"}
    (tmp_path / ".a.writing").mkdir()  # of who was killed
    (tmp_path / ".a.writing" / "stale").write_text("stale")
    with atomic_folder(tmp_path / "a") as draft:
        (draft / "new").write_text("new")
    assert texts(tmp_path) == {"a/new": "new"}
    assert [path.name for path in tmp_path.iterdir()] == ["a"]


@pytest.mark.parametrize("writing", [atomic_file, atomic_folder, lambda path: atomic_file_set(path.parent, last="a")])
def test_drafts_are_not_written_through_links(
    tmp_path: Path, writing: Callable[[Path], AbstractContextManager[Path]]
) -> None:
    """In a stranger's folder a link may wait at a draft's name."""
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "a").write_text("precious")
    run = tmp_path / "run"
    run.mkdir()
    for name, target in ((".a.writing", "mine/a"), (".writing", "mine")):
        (run / name).symlink_to(tmp_path / target)
    with writing(run / "a") as draft:
        (draft / "a" if draft.is_dir() else draft).write_text("new")
    assert texts(tmp_path / "mine") == {"a": "precious"}


def test_files_are_replaced_together_or_not_at_all(tmp_path: Path) -> None:
    for name in ("table", "summary"):
        (tmp_path / name).write_text("old")
    with pytest.raises(OSError, match="full"):
        fail(atomic_file_set(tmp_path, last="summary"), OSError("full"))
    assert texts(tmp_path) == {"table": "old", "summary": "old"}
    with atomic_file_set(tmp_path, last="summary") as draft:
        for name in ("summary", "table"):
            (draft / name).write_text("new")
    assert texts(tmp_path) == {"table": "new", "summary": "new"}
    assert sorted(path.name for path in tmp_path.iterdir()) == ["summary", "table"]


def test_the_file_that_vouches_for_the_others_is_never_there_without_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Killed after any of the moves, a folder has all new files with the summary, or no summary."""
    names = ["a", "summary", "z"]
    for moves in range(4):
        folder = tmp_path / str(moves)
        folder.mkdir()
        for name in names:
            (folder / name).write_text("old")
        left = iter(range(moves))

        def replace(old: Path, new: Path, left: object = left) -> None:
            if next(left, None) is None:  # type: ignore[call-overload]
                raise SystemExit
            os.rename(old, new)

        with monkeypatch.context() as patch:
            patch.setattr(atomic.os, "replace", replace)
            try:
                with atomic_file_set(folder, last="summary") as draft:
                    for name in names:
                        (draft / name).write_text("new")
            except SystemExit:
                pass
        found = texts(folder)
        assert "summary" not in found or set(found.values()) == {"new"}


def test_a_folder_that_was_moved_aside_comes_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / ".a.old.writing").mkdir()  # of a writer that was killed between its two moves
    (tmp_path / ".a.old.writing" / "notes").write_text("mine")

    def replace(source: Path, target: Path) -> None:
        if source.name == ".a.writing":
            raise KeyboardInterrupt
        os.rename(source, target)

    monkeypatch.setattr(atomic.os, "replace", replace)
    with pytest.raises(KeyboardInterrupt), atomic_folder(tmp_path / "a"):
        assert texts(tmp_path) == {"a/notes": "mine"}
    assert texts(tmp_path) == {"a/notes": "mine"}


@pytest.mark.parametrize("moves", range(1, 8))
def test_replaced_files_come_back_after_any_move(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moves: int) -> None:
    old = dict.fromkeys(["changed", "deleted", "page", "mine"], "old")
    new = {"changed": "new", "sub/added": "new", "page": "new", "mine": "old"}
    for name, text in old.items():
        (tmp_path / name).write_text(text)
    (tmp_path / ".changed.old.writing").write_text("stale")
    done = []

    def replace(source: Path, target: Path) -> None:
        os.rename(source, target)
        done.append(target)
        # This is what a killed process would leave.
        visible = {name: text for name, text in texts(tmp_path).items() if not name.endswith(".writing")}
        assert visible in (old, new) if "page" in visible else was_replacing(tmp_path / "page")
        if len(done) == moves:
            raise KeyboardInterrupt

    monkeypatch.setattr(atomic.os, "replace", replace)
    contents = {"changed": b"new", "sub/added": b"new", "deleted": None, "missing": None, "page": b"new"}
    with suppress(KeyboardInterrupt):
        replace_files({tmp_path / name: data for name, data in contents.items()})
    assert texts(tmp_path) == (old if moves <= 6 else new)
    assert not was_replacing(tmp_path / "page")


def test_a_folder_is_not_replaced_by_a_file(tmp_path: Path) -> None:
    (tmp_path / "b").mkdir()
    (tmp_path / "b" / "notes").write_text("mine")
    with pytest.raises(IsADirectoryError):
        replace_files({tmp_path / "a": b"new", tmp_path / "b": b"new"})
    assert texts(tmp_path) == {"b/notes": "mine"}
