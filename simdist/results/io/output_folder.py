"""Output folders: which are ours, who writes in one now, and what must not be touched.

A folder has one writer: whoever holds a lock on the folder itself. The lock ends with its process, however that ends,
and leaves nothing behind. What a folder holds is told by its files (:data:`MARKS`). These are not there at once, so a
hidden file says as long that the folder is being made: who is killed meanwhile blocks nobody.
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from simdist.compat.folder_format import check_folder
from simdist.errors import InputError, RunError
from simdist.results.io.atomic import WRITING, discard

Kind = Literal["plan", "run", "sweep", "study", "tuning"]

#: sets of files of which each makes a folder ours; the first that fits tells its kind
MARKS: tuple[tuple[Kind, frozenset[str]], ...] = (
    ("plan", frozenset({"plan.json", "scenario.yaml", "environment.json"})),
    ("plan", frozenset({"plan.json", "sweep.yaml"})),
    ("run", frozenset({"scenario.yaml", "environment.json"})),
    ("sweep", frozenset({"sweep.yaml"})),
    ("study", frozenset({"study.yaml"})),
    ("tuning", frozenset({"tuning.json"})),
)
#: says that a folder is being made: it is ours, and there is nothing to lose in it yet
_BEGUN = ".simdist-begun"
#: what may stand in a folder that is being made
_FIRST = frozenset(
    {_BEGUN, "scenario.yaml", "environment.json", "sweep.yaml", "study.yaml", "tuning.json"}
    | {"plan.json", "program.json", "summary.json"}
    | {"steps.parquet", "ledger.parquet", "diagnostics.parquet"}
)
#: what file systems put into new folders by themselves
_NOTHING = frozenset({"lost+found", ".DS_Store"})

#: seconds between two looks at a folder that another process holds
_PAUSE = 0.05


def kind_of(path: Path) -> Kind | None:
    """Return what a folder holds: a run, several of a kind, what was planned of them, or nothing of ours."""
    try:
        names = {entry.name for entry in path.iterdir()}
    except OSError:
        return None
    return None if _BEGUN in names else next((kind for kind, marks in MARKS if marks <= names), None)


@dataclass(frozen=True)
class Claim:
    """A folder that is held for new results.

    Attributes:
        path: the folder.
        made: whether it was made for this; else it was there, empty.
        goes_on: whether results of the same kind are there already.
        descriptor: of the open folder; it holds the lock.
    """

    path: Path
    made: bool
    goes_on: bool
    descriptor: int

    def check_place(self) -> None:
        """Make sure that the folder is still where it was: another one may be there by now, or none.

        Raises:
            RunError: when it was moved or deleted.
        """
        if not self.path.is_dir() or not os.path.samestat(os.fstat(self.descriptor), self.path.stat()):
            raise RunError(
                f"{self.path} was moved or deleted meanwhile, so that nothing more is written there; expected it to "
                "stay: the same command goes on with the new place as --out"
            )

    @contextmanager
    def beginning(self) -> Iterator[None]:
        """Hold the folder as one that is being made, until the files are there which tell what it holds.

        Raises:
            InputError: when they could not be written; the folder is given back then.
        """
        try:
            if not self.goes_on:
                (self.path / _BEGUN).touch()
            yield
            (self.path / _BEGUN).unlink(missing_ok=True)
        except OSError as error:
            self.give_back()
            raise unusable(self.path, error) from error
        except BaseException:
            self.give_back()
            raise

    def give_back(self) -> None:
        """Leave the folder as it was found: without what was written, and gone if it was made for this."""
        if not self.goes_on:
            _clear(self.path)
            if self.made:
                self.path.rmdir()


@contextmanager
def claimed(path: Path, kind: Kind, *, several: bool = False, made: bool = False) -> Iterator[Claim]:
    """Take a folder for results and hold it while the block lasts. Nothing is ever overwritten.

    A :func:`vacant` folder is taken.

    Args:
        several: these are results of several points, which go on where such ones of the same kind began.
        made: the folder was made for this just now.

    Raises:
        InputError: when the path holds something else, or another process is at work there.
    """
    advice = "choose another --out, or delete it"
    try:
        if not path.exists():
            path.mkdir(parents=True, exist_ok=True)
            made = True
    except OSError as error:
        raise unusable(path, error) from None
    if not path.is_dir():
        raise InputError(f"--out: got {str(path)!r}, which is a file; expected a folder: {advice}")
    with held(path) as descriptor:
        try:
            if vacant(path):
                _clear(path)
                claim = Claim(path, made, False, descriptor)
            else:
                _check(path, kind, several, advice)
                claim = Claim(path, False, True, descriptor)
        except OSError as error:
            if made and not any(path.iterdir()):
                path.rmdir()
            raise unusable(path, error) from None
        yield claim


def vacant(path: Path) -> bool:
    """Return whether a folder is free for new results: missing, empty, or ours and never completed."""
    if not path.exists():
        return True
    names = {entry.name for entry in path.iterdir()} - _NOTHING
    return not names or (_BEGUN in names and all(name in _FIRST or name.endswith(WRITING) for name in names))


def _check(path: Path, kind: Kind, several: bool, advice: str) -> None:
    """Refuse a folder that holds something, unless that can be gone on with."""
    found = kind_of(path)
    if found is None:
        raise InputError(
            f"--out: got {str(path)!r}, which exists and is not a folder that simdist made; "
            f"expected a new or empty folder: choose another --out"
        )
    of_several = kind in ("study", "tuning") or (path / "sweep.yaml").is_file()
    if found != kind or not several or not of_several:
        raise InputError(f"--out: got {str(path)!r}, which already holds a {found}; expected a new folder: {advice}")


def unusable(path: Path, error: OSError) -> InputError:
    """Return what to say of a folder that cannot be written."""
    why = error.strerror or str(error)
    return InputError(f"--out: got {str(path)!r}, which cannot be used ({why}); expected a writable folder with room")


def new_folder(base: Path) -> Path:
    """Make ``base``, or the first of ``base-2``, ``base-3``, ... that does not exist, and return it.

    Raises:
        InputError: when it cannot be made.
    """
    number = 1
    while True:
        path = base if number == 1 else base.with_name(f"{base.name}-{number}")
        try:
            path.mkdir(parents=True)
        except FileExistsError:
            number += 1
        except OSError as error:
            raise unusable(path, error) from None
        else:
            return path


@contextmanager
def held(path: Path, patience: float = 0.0) -> Iterator[int]:
    """Hold a folder while the block lasts, and yield its descriptor. The hold ends with the process, however that ends.

    Args:
        patience: seconds to wait for another process that holds it; for what is done in a moment.

    Raises:
        InputError: when another process holds it, it is gone, or it has a newer format.
    """
    descriptor = _locked(path, time.monotonic() + patience)
    try:
        check_folder(path)
        yield descriptor
    finally:
        os.close(descriptor)


def _locked(path: Path, deadline: float) -> int:
    while True:
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        except OSError as error:
            raise unusable(path, error) from None
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            if time.monotonic() < deadline:
                time.sleep(_PAUSE)
                continue
            raise InputError(
                f"got the folder {str(path)!r}, in which another process is at work; expected one at a time: wait for "
                "it, end it, or choose another folder"
            ) from None
        except OSError:
            return descriptor  # a file system without locks, such as some network ones: nobody can be kept out there
        try:
            if os.path.samestat(os.fstat(descriptor), path.stat()):
                return descriptor
        except FileNotFoundError:
            pass
        os.close(descriptor)  # who held it before has deleted it or put another in its place


def _clear(path: Path) -> None:
    for entry in path.iterdir():
        if entry.name not in _NOTHING:
            discard(entry)
