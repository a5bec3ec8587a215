"""Temporary folders are removed by their owner, or at the next start if it was killed. Other folders are kept."""

from __future__ import annotations

import errno
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest.mock import Mock

import pytest

from simdist._src.base.machine.tempdirs import (
    MARKER_FILE,
    PREFIX,
    keep_tempdir,
    locked_tempdir,
    remove_abandoned,
    shared_tempdir,
)
from simdist._src.frontend.commands.cli import app

#: holds a folder in the place that is its argument, says so, and waits to be killed
HOLD = """
import sys
from pathlib import Path
from simdist._src.base.machine.tempdirs import locked_tempdir
with locked_tempdir(Path(sys.argv[1])) as folder:
    (folder / "deep").mkdir()
    (folder / "deep" / "file").touch()
    print(folder.name, flush=True)
    sys.stdin.read()
"""


def names(place: Path) -> set[str]:
    return {path.name for path in place.iterdir()}


def test_a_folder_goes_at_the_end_unless_it_is_kept(tmp_path: Path) -> None:
    with locked_tempdir(tmp_path) as folder:
        (folder / "file").touch()
    assert not folder.exists()
    with pytest.raises(KeyboardInterrupt), locked_tempdir(tmp_path) as folder:
        raise KeyboardInterrupt
    assert not folder.exists()
    with locked_tempdir(tmp_path) as folder:
        keep_tempdir(folder)
    remove_abandoned(tmp_path)
    assert folder.exists()


def test_what_a_killed_owner_left_goes_at_the_next_start_and_nothing_else(tmp_path: Path) -> None:
    (tmp_path / f"{PREFIX}results").mkdir()
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / MARKER_FILE).touch()
    with subprocess.Popen(
        [sys.executable, "-c", HOLD, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as owner:
        assert owner.stdout
        held = owner.stdout.readline().strip()
        remove_abandoned(tmp_path)
        assert names(tmp_path) == {held, f"{PREFIX}results", "other"}, "its owner lives"
        assert names(tmp_path / held) == {MARKER_FILE, "deep"}
        owner.kill()
    remove_abandoned(tmp_path)
    assert names(tmp_path) == {f"{PREFIX}results", "other"}


def test_a_folder_that_cannot_be_locked_is_used_but_never_abandoned(tmp_path, monkeypatch):
    monkeypatch.setattr("fcntl.flock", Mock(side_effect=OSError(errno.ENOLCK, "No locks available")))
    with locked_tempdir(tmp_path) as folder:
        remove_abandoned(tmp_path)
        assert folder.exists()
    assert not folder.exists()


def test_a_shared_folder_lasts_until_its_last_user_exits(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with shared_tempdir("run") as folder:
        with shared_tempdir("run") as same, shared_tempdir("other") as other:
            assert same == folder != other
            (same / "file").touch()
        assert names(tmp_path) == {folder.name}
        assert names(folder) == {MARKER_FILE, "file"}
    assert names(tmp_path) == set()


@pytest.mark.parametrize("fault", ["writable", "link", "owner"])
def test_a_shared_folder_that_others_control_is_refused(fault, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    if fault == "owner":
        other_user = os.getuid() + 1
        monkeypatch.setattr(os, "getuid", lambda: other_user)
    folder = tmp_path / f"{PREFIX}{socket.gethostname()}-{os.getuid()}-run"
    folder.mkdir(0o700)
    if fault == "writable":
        folder.chmod(0o770)
    if fault == "link":
        folder.symlink_to(folder.rename(tmp_path / "target"))
    with pytest.raises(PermissionError), shared_tempdir("run"):
        pass


@pytest.mark.slow
def test_every_command_removes_what_killed_ones_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / f"{PREFIX}abandoned").mkdir()
    (tmp_path / f"{PREFIX}abandoned" / MARKER_FILE).touch()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with pytest.raises(SystemExit):
        app(["list", "devices"])
    assert names(tmp_path) == set()
