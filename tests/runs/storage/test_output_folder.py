"""Output folders: ownership checks, locking, and recovery after a killed process."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from simdist._src.base.machine.locks import holds_lock
from simdist._src.runs.storage import output_folder
from simdist._src.runs.storage.output_folder import (
    claim_folder,
    create_unique_folder,
    detect_folder_kind,
    is_vacant,
    keep_job_results,
    lock_folder,
)
from simdist.errors import InputError

#: what a folder may hold -> its files
HELD = {
    "run": ["scenario.yaml", "environment.json"],
    "sweep": ["sweep.yaml"],
    "plan": ["plan.json", "scenario.yaml", "environment.json"],
    "plan of several": ["plan.json", "sweep.yaml"],
}
KINDS: list[Any] = ["run", "sweep", "plan"]


def fill(folder: Path, names: list[str]) -> None:
    for name in names:
        (folder / name).write_text("{}")


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.parametrize("kind", KINDS)
def test_folders_of_others_are_never_touched(tmp_path: Path, kind: Any) -> None:
    fill(tmp_path, ["thesis.tex"])
    for several in (False, True):
        with (
            pytest.raises(InputError, match=rf"--out: got '{tmp_path}'.*simdist made"),
            claim_folder(tmp_path, kind, several=several),
        ):
            pass
    with (
        pytest.raises(InputError, match=r"--out: got .*thesis\.tex.* a file"),
        claim_folder(tmp_path / "thesis.tex", kind),
    ):
        pass
    assert contents(tmp_path) == {"thesis.tex": b"{}"}


@pytest.mark.parametrize(("there", "wanted", "several"), list(product(HELD, KINDS, [False, True])))
def test_results_are_never_overwritten_and_only_several_points_of_a_kind_go_on(
    tmp_path: Path, there: str, wanted: Any, several: bool
) -> None:
    fill(tmp_path, HELD[there])
    before = contents(tmp_path)
    assert detect_folder_kind(tmp_path) == there.split()[0]
    if several and (there, wanted) in (("sweep", "sweep"), ("plan of several", "plan")):
        with claim_folder(tmp_path, wanted, several=True) as claim:
            assert claim.resuming
            claim.roll_back()
    else:
        with (
            pytest.raises(InputError, match=rf"--out: .*holds a {detect_folder_kind(tmp_path)};.*delete"),
            claim_folder(tmp_path, wanted, several=several),
        ):
            pass
    assert contents(tmp_path) == before


def test_a_folder_has_one_writer(tmp_path: Path) -> None:
    with (
        claim_folder(tmp_path / "run", "run"),
        pytest.raises(InputError, match=r"run'.*another process"),
        claim_folder(tmp_path / "run", "run"),
    ):
        pass
    with lock_folder(tmp_path), pytest.raises(InputError, match="another process"), lock_folder(tmp_path):
        pass
    with lock_folder(tmp_path):
        pass


FORK_UNDER_LOCK = """
import multiprocessing, signal, sys
from pathlib import Path
import pytest
from simdist.errors import InputError
from simdist._src.base.machine.locks import holds_lock
from simdist._src.runs.storage.output_folder import lock_folder

folder = Path(sys.argv[1])
context = multiprocessing.get_context("fork")
started = context.Event()
child = context.Process(target=lambda: (started.set(), signal.pause()), daemon=True)
with lock_folder(folder):
    child.start()
    assert started.wait(60)
    with pytest.raises(InputError, match="another process"), lock_folder(folder):
        pass
with lock_folder(folder):
    assert holds_lock(folder)
"""


def test_a_fork_does_not_keep_the_lock(tmp_path: Path) -> None:
    """A new process forks, because a fork of this one can deadlock on what the threads of earlier tests hold."""
    assert subprocess.run([sys.executable, "-c", FORK_UNDER_LOCK, tmp_path], check=False).returncode == 0


def test_the_lock_is_a_flock_on_the_folder_as_in_every_release(tmp_path: Path) -> None:
    descriptor = os.open(tmp_path, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        with pytest.raises(InputError, match="another process"), lock_folder(tmp_path):
            pass
    finally:
        os.close(descriptor)


def test_only_the_locking_thread_holds_a_lock(tmp_path: Path) -> None:
    with lock_folder(tmp_path), ThreadPoolExecutor(1) as pool:
        assert holds_lock(tmp_path)
        assert not holds_lock(tmp_path.parent)
        assert not pool.submit(holds_lock, tmp_path).result()
    assert not holds_lock(tmp_path)


def test_a_folder_that_was_replaced_before_the_lock_is_opened_again(tmp_path: Path, monkeypatch) -> None:
    folder = tmp_path / "run"
    folder.mkdir()

    def replace_folder(*arguments: int) -> None:
        monkeypatch.undo()
        folder.rename(tmp_path / "moved")
        folder.mkdir()

    monkeypatch.setattr(fcntl, "flock", replace_folder)
    with lock_folder(folder):
        assert (holds_lock(folder), holds_lock(tmp_path / "moved")) == (True, False)


_KILLED = """
import os, sys
from pathlib import Path
from simdist._src.base.machine.locks import holds_lock
from simdist._src.runs.storage.output_folder import claim_folder
folder, files = Path(sys.argv[1]), sys.argv[2:]
with claim_folder(folder, "run") as claim, claim.initializing():
    for name in files:
        (folder / name).write_text("half")
    os._exit(9)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "written", [[], [".scenario.yaml.writing"], ["scenario.yaml"], ["scenario.yaml", "environment.json"]]
)
def test_who_is_killed_while_a_folder_is_made_blocks_nobody(tmp_path: Path, written: list[str]) -> None:
    folder = tmp_path / "run"
    assert subprocess.run([sys.executable, "-c", _KILLED, str(folder), *written], check=False).returncode == 9
    assert detect_folder_kind(folder) is None
    assert is_vacant(folder)
    with claim_folder(folder, "run") as claim, claim.initializing():
        assert not claim.resuming
        assert not set(written) & set(contents(folder))
        fill(folder, HELD["run"])
    assert detect_folder_kind(folder) == "run"
    # but what somebody has put there since is his
    (folder / ".simdist-begun").touch()
    fill(folder, ["notes.txt"])
    assert not is_vacant(folder)


def test_a_folder_is_given_back_as_it_was(tmp_path: Path) -> None:
    (tmp_path / "own" / "lost+found").mkdir(parents=True)  # as in a new file system
    for name in ("own", "made"):
        with claim_folder(tmp_path / name, "run") as claim:
            with claim.initializing():
                fill(claim.path, HELD["run"])
            claim.roll_back()
    assert [path.name for path in tmp_path.iterdir()] == ["own"]
    assert [path.name for path in (tmp_path / "own").iterdir()] == ["lost+found"]


def test_a_disk_that_cannot_be_written_is_bad_input(tmp_path: Path) -> None:
    with (
        pytest.raises(InputError, match=r"--out: .*No space left.*writable"),
        claim_folder(tmp_path / "run", "run") as claim,
        claim.initializing(),
    ):
        raise OSError(28, "No space left on device")
    assert not (tmp_path / "run").exists()
    with pytest.raises(InputError, match="cannot be used"), claim_folder(Path("/proc/nothing/here"), "run"):
        pass


def test_new_folders_are_nobody_elses(tmp_path: Path) -> None:
    with ThreadPoolExecutor(8) as threads:
        found = list(threads.map(lambda _: create_unique_folder(tmp_path / "a" / "run"), range(40)))
    assert len(set(found)) == 40
    assert {path.name for path in found} == {"run", *(f"run-{number}" for number in range(2, 41))}


def test_results_of_a_job_that_cannot_be_moved_are_a_clear_error(tmp_path, monkeypatch):
    def refuse(*_):
        raise PermissionError(13, "Permission denied")

    (folder := tmp_path / "run").mkdir()
    fill(folder, HELD["run"])
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(output_folder, "is_in_job_copy", lambda _: True)
    monkeypatch.setattr(output_folder.shutil, "move", refuse)
    with pytest.raises(InputError, match=r"simdist_results.*Permission denied"):
        keep_job_results(folder)
