"""Identification and locking of output folders, so that existing files are never overwritten.

A folder has a single writer: the process that holds a ``flock`` on the folder itself. The lock is released when that
process exits for any reason and leaves no file behind. Marker files (:data:`MARKER_FILES`) identify a folder's kind.
Until they are all written, a hidden file flags the folder as incomplete, so it can be reused if the writer is killed.
"""

from __future__ import annotations

import hashlib
import os
import platform
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from simdist._src.base.errors import RESUME_ADVICE, InputError, RunError
from simdist._src.base.files.folder_format import check_folder, read_json_or_empty
from simdist._src.base.machine.locks import acquire_lock, is_open_at, release_lock
from simdist._src.base.machine.ray_job import is_in_job_copy
from simdist._src.base.machine.terminal import print_notice
from simdist._src.runs.storage.atomic import TEMP_SUFFIX, remove_path, write_text_atomically

FolderKind = Literal["plan", "run", "sweep", "study", "tuning"]

#: marker files for each kind of folder; the first set that is fully present determines the kind
MARKER_FILES: tuple[tuple[FolderKind, frozenset[str]], ...] = (
    ("plan", frozenset({"plan.json", "scenario.yaml", "environment.json"})),
    ("plan", frozenset({"plan.json", "sweep.yaml"})),
    ("run", frozenset({"scenario.yaml", "environment.json"})),
    ("sweep", frozenset({"sweep.yaml"})),
    ("study", frozenset({"study.yaml"})),
    ("tuning", frozenset({"tuning.json"})),
)
#: flags a folder that simdist is still initializing and that holds no results yet
_INCOMPLETE = ".simdist-begun"
#: the files of a run without steps; any other, such as a checkpoint or the user's notes, protects the folder
_UNSTARTED_RUN_FILES = frozenset(
    {"scenario.yaml", "environment.json", "summary.json", "steps.parquet", "ledger.parquet", "diagnostics.parquet"}
)
#: files that an incomplete folder may contain
_INITIAL_FILES = _UNSTARTED_RUN_FILES.union({_INCOMPLETE, "program.json"}, *(marks for _, marks in MARKER_FILES))
#: entries that file systems create by themselves
_IGNORED = frozenset({"lost+found", ".DS_Store"})

#: seconds between attempts to lock a folder
_RETRY_SECONDS = 0.05


def detect_folder_kind(path: Path) -> FolderKind | None:
    """Return the kind of a simdist output folder, or None if ``path`` is not one or is incomplete."""
    try:
        names = {entry.name for entry in path.iterdir()}
    except OSError:
        return None
    return None if _INCOMPLETE in names else next((kind for kind, marks in MARKER_FILES if marks <= names), None)


@dataclass(frozen=True)
class FolderClaim:
    """An output folder that this process has locked for writing.

    Attributes:
        path: the folder.
        created: whether the folder was created for this command.
        resuming: whether the folder already holds results of the same kind (such as a sweep), which are being resumed.
        descriptor: the open file descriptor that holds the lock.
    """

    path: Path
    created: bool
    resuming: bool
    descriptor: int

    def check_not_moved(self) -> None:
        """Check that ``path`` still refers to the locked folder.

        Raises:
            RunError: if the folder was moved or deleted.
        """
        if not is_open_at(self.descriptor, self.path):
            raise RunError(
                f"{self.path} was moved or deleted while in use, so nothing more is written there; expected it to "
                "stay in place: to continue, repeat the command with the new location as --out"
            )

    @contextmanager
    def initializing(self) -> Iterator[None]:
        """Flag the folder as incomplete while the ``with`` body writes its first files; undo them on any error.

        Raises:
            InputError: if the files could not be written.
        """
        try:
            if not self.resuming:
                (self.path / _INCOMPLETE).touch()
            yield
            (self.path / _INCOMPLETE).unlink(missing_ok=True)
        except OSError as error:
            self.roll_back()
            raise unwritable_error(self.path, error) from error
        except BaseException:
            self.roll_back()
            raise

    def roll_back(self) -> None:
        """Delete the files written to a new output folder, and the folder too if this command created it."""
        if not self.resuming:
            _clear(self.path)
            if self.created:
                self.path.rmdir()


@contextmanager
def claim_folder(path: Path, kind: FolderKind, *, several: bool = False, made: bool = False) -> Iterator[FolderClaim]:
    """Create and lock an output folder for the duration of the ``with`` block, without overwriting any results.

    An existing folder is accepted if it holds no results (:func:`is_vacant`).

    Args:
        several: also accept an existing multi-run folder (such as a sweep) of the requested kind, in order to resume
            it.
        made: whether the caller has just created the folder.

    Raises:
        InputError: if the path holds other content, or another process has locked it.
    """
    advice = "choose another --out, or delete it"
    try:
        if not path.exists():
            path.mkdir(parents=True, exist_ok=True)
            made = True
    except OSError as error:
        raise unwritable_error(path, error) from None
    if not path.is_dir():
        raise InputError(f"--out: got {str(path)!r}, which is a file; expected a folder: {advice}")
    if keep_job_results(path):
        made = False  # a rollback removes folders, not links
    with lock_folder(path) as descriptor:
        try:
            if is_vacant(path):
                _clear(path)
                claim = FolderClaim(path, made, False, descriptor)
            else:
                _check_resumable(path, kind, several, advice)
                claim = FolderClaim(path, False, True, descriptor)
        except OSError as error:
            if made and not any(path.iterdir()):
                path.rmdir()
            raise unwritable_error(path, error) from None
        yield claim


def keep_job_results(path: Path) -> bool:
    """Move an output folder out of a Ray job's temporary working directory, and leave a link in its place.

    Returns:
        Whether the folder was moved.

    Raises:
        InputError: if the home folder cannot be written.
    """
    if not is_in_job_copy(path) or not (is_vacant(path) or detect_folder_kind(path)):
        return False
    path = path.resolve()
    kept = create_unique_folder(Path.home() / "simdist_results" / path.name)
    try:
        for entry in path.iterdir():
            shutil.move(entry, kept)
        path.rmdir()
        path.symlink_to(kept)
    except OSError as error:
        raise unwritable_error(kept, error) from None
    print_notice(f"The results of this Ray job are kept in {kept} on {platform.node()}")
    return True


def is_vacant(path: Path) -> bool:
    """Return whether a folder is free for new results: missing, empty, incomplete, or a run that failed to start."""
    if not path.exists():
        return True
    names = {entry.name for entry in path.iterdir()} - _IGNORED
    if names - {"trace.json"} == _UNSTARTED_RUN_FILES:
        summary = read_json_or_empty(path / "summary.json")
        return (summary.get("status"), summary.get("steps")) == ("failed", 0)
    return not names or (
        _INCOMPLETE in names and all(name in _INITIAL_FILES or name.endswith(TEMP_SUFFIX) for name in names)
    )


def _check_resumable(path: Path, kind: FolderKind, several: bool, advice: str) -> None:
    """Raise InputError unless a nonempty folder holds a sweep, study or tuning that this command may resume."""
    existing = detect_folder_kind(path)
    if existing is None:
        raise InputError(
            f"--out: got {str(path)!r}, which exists and is not a folder that simdist made; "
            f"expected a new or empty folder: choose another --out"
        )
    multi_run = kind in ("study", "tuning") or (path / "sweep.yaml").is_file()
    if existing != kind or not several or not multi_run:
        advice += RESUME_ADVICE if existing == kind == "run" else ""
        raise InputError(f"--out: got {str(path)!r}, which already holds a {existing}; expected a new folder: {advice}")


def unwritable_error(path: Path, error: OSError) -> InputError:
    """Build the error for an output folder that cannot be written."""
    why = error.strerror or str(error)
    return InputError(
        f"--out: got {str(path)!r}, which cannot be used ({why}); expected a writable folder with free space"
    )


def name_variant(file: Path, text: str | None = None) -> Path:
    """Return the path for one version of a marker file, such as ``sweep-1f0c2a9e.yaml``; by default the stored one."""
    contents = file.read_bytes() if text is None else text.encode()
    return file.with_stem(f"{file.stem}-{hashlib.sha256(contents).hexdigest()[:8]}")


def keep_variant(file: Path) -> Path:
    """Copy a marker file that is about to be replaced to :func:`name_variant`, and return the copy."""
    copy = name_variant(file)
    write_text_atomically(copy, file.read_text(encoding="utf-8"))
    return copy


def create_unique_folder(base: Path) -> Path:
    """Create and return ``base``, or the first of ``base-2``, ``base-3``, ... that does not exist.

    Raises:
        InputError: if the folder cannot be created.
    """
    number = 1
    while True:
        path = base if number == 1 else base.with_name(f"{base.name}-{number}")
        try:
            path.mkdir(parents=True)
        except FileExistsError:
            number += 1
        except OSError as error:
            raise unwritable_error(path, error) from None
        else:
            return path


@contextmanager
def lock_folder(path: Path, patience: float = 0.0) -> Iterator[int]:
    """Lock a folder for the duration of the ``with`` block and yield its file descriptor.

    Args:
        patience: seconds to wait if another process holds the lock.

    Raises:
        InputError: if the folder is locked by another process, is missing, or has a newer format.
    """
    descriptor = _wait_for_lock(path, time.monotonic() + patience)
    try:
        check_folder(path)
        yield descriptor
    finally:
        release_lock(descriptor)


def _wait_for_lock(path: Path, deadline: float) -> int:
    while True:
        try:
            return acquire_lock(path, os.O_RDONLY | os.O_DIRECTORY)
        except BlockingIOError:
            if time.monotonic() >= deadline:
                raise InputError(
                    f"got the folder {str(path)!r}, which another process is using; expected one process at a time: "
                    "wait for it, stop it, or choose another folder"
                ) from None
            time.sleep(_RETRY_SECONDS)
        except OSError as error:
            raise unwritable_error(path, error) from None


def _clear(path: Path) -> None:
    for entry in path.iterdir():
        if entry.name not in _IGNORED:
            remove_path(entry)
