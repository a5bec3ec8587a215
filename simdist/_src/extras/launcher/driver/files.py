"""The driver's part in protecting the user's files from a script that runs with ``--shapes-only``."""

from __future__ import annotations

import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from simdist._src.base.errors import join_first
from simdist._src.base.machine.tempdirs import keep_tempdir, locked_tempdir, remove_abandoned
from simdist._src.extras.launcher.file_protection.file_survey import list_mounts
from simdist._src.extras.launcher.file_protection.overlay_changes import OverlayChanges
from simdist._src.extras.launcher.file_protection.scratch import (
    LOCK,
    PARTIAL_DOWNLOAD,
    Protection,
    Scratch,
    is_within,
    read_signature,
    unlock_folders,
)
from simdist._src.extras.launcher.protocol import ScriptSpec

#: The most files that a note names.
_MAX_FILES = 12
#: The file systems that can receive the changes of an overlay, as tmpfs can. NFS and overlays cannot.
_DISKS = ("ext4", "ext3", "xfs", "btrfs", "f2fs", "zfs", "bcachefs")
#: A folder with less free space, such as a container's /dev/shm, is too small for the script's new files.
_MIN_FREE_BYTES = 2**30
_QUOTED_PATH = re.compile(r"""["']((?:~|\.\.)?/[^"'{\n]+)""")


class AbandonedLaunchError(Exception):
    """The launch must start again, and the script must not find the files of this attempt."""


@contextmanager
def guard_files(spec: ScriptSpec, run_folder: Path, notes: list[str]) -> Iterator[str]:
    """Yield the scratch folder for a host. On exit, put the script's new files in place and extend ``notes``.

    After an :class:`AbandonedLaunchError`, the files are discarded instead.
    """
    with locked_tempdir(_choose_parent()) as folder:
        scratch = Scratch(folder.resolve())
        scratch.create(_list_places(spec))
        is_abandoned = False
        try:
            yield str(scratch.folder)
        except AbandonedLaunchError:
            is_abandoned = True
            raise
        finally:
            if not is_abandoned:
                notes += _conclude(scratch, os.path.realpath(spec.directory), os.path.realpath(run_folder))
            unlock_folders(scratch.folder)


def _choose_parent() -> Path | None:
    """Return a temporary directory that overlays can write to, preferably on a disk, or None for the default."""
    try:
        kinds = {Path(mount.path): mount.kind for mount in list_mounts() if mount.is_visible}
    except OSError:
        return None
    candidates = [Path(name).resolve() for name in (tempfile.gettempdir(), "/tmp", "/var/tmp", "/dev/shm")]
    for wanted in (_DISKS, ("tmpfs",)):
        for folder in candidates:
            kind = next((kinds[place] for place in (folder, *folder.parents) if place in kinds), None)
            if kind in wanted and os.access(folder, os.W_OK) and shutil.disk_usage(folder).free >= _MIN_FREE_BYTES:
                remove_abandoned(folder)
                return folder
    return None


def _list_places(spec: ScriptSpec) -> list[str]:
    """Return the script's working directory, and then the paths that its arguments and its source seem to name."""
    names = [".", *(word.rpartition("=")[2] for word in spec.args)]
    with suppress(OSError):
        names += _QUOTED_PATH.findall(Path(spec.directory, spec.script).read_text(errors="replace"))
    paths = [os.path.join(spec.directory, os.path.expanduser(name)) for name in names if "\0" not in name]
    return list(dict.fromkeys(map(os.path.realpath, paths)))


def _conclude(scratch: Scratch, directory: str, run_folder: str) -> list[str]:
    def join(paths: Iterable[str]) -> str:
        names = [os.path.relpath(path, directory) if is_within(path, directory) else path for path in paths]
        return join_first([os.fsencode(name).decode(errors="replace") for name in dict.fromkeys(names)], _MAX_FILES)

    protection = scratch.read_protection()
    spared = scratch.read_spared()
    changes = OverlayChanges(protection.layers, spared, str(scratch.folder))
    changed = _find_changed(protection, run_folder)
    changes.create_new_files()
    notes = []
    if changed:
        notes.append(f"the script or another program has changed files that had no protection: {join(changed)}")
    if files := join(path for path in (*spared, *changes.spared) if _is_users(path) and path not in changed):
        notes.append(f"--shapes-only left out the script's checkpoints and changes to existing files: {files}")
    limit = "protected only from Python's file functions and common libraries, not from subprocesses or native code"
    if protection.obstacle:
        notes.append(f"existing files were {limit}, because overlays are not available ({protection.obstacle})")
    elif folders := join(protection.failed):
        notes.append(f"existing files in {folders} were {limit}, because an overlay could not be mounted there")
    if changes.lost:
        keep_tempdir(scratch.folder)
        reason = next(iter(changes.lost.values()))
        notes.append(f"the script's new files {join(changes.lost)} remain below {scratch.folder}: {reason}")
    return notes


def _is_users(path: str) -> bool:
    return not path.endswith((LOCK, PARTIAL_DOWNLOAD, ".pyc"))


def _find_changed(protection: Protection, run_folder: str) -> list[str]:
    """Return the watched files that have changed, other than those to which the launch itself writes."""
    changed = [path for path, signature in protection.watched.items() if read_signature(path) != signature]
    return [path for path in changed if _is_users(path) and not is_within(path, run_folder) and not _is_output(path)]


def _is_output(path: str) -> bool:
    for stream in (sys.__stdout__, sys.__stderr__):
        with suppress(OSError, ValueError):
            if stream is not None and os.path.samestat(os.fstat(stream.fileno()), os.stat(path)):
                return True
    return False
