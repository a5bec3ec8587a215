"""Expansion of a file path, folder or glob pattern into a list of files."""

from __future__ import annotations

import glob
import hashlib
import os
import stat
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

#: Number of file names shown for each skip reason.
_EXAMPLES = 2


class FileEntry(NamedTuple):
    """A file's path, and its name relative to the folder being listed."""

    path: Path
    name: str


@dataclass
class SkippedFiles:
    """Names of skipped files, grouped by reason."""

    names: dict[str, list[str]] = field(default_factory=dict)

    def add(self, reason: str, name: str) -> None:
        self.names.setdefault(reason, []).append(name)

    def __bool__(self) -> bool:
        return bool(self.names)

    def __str__(self) -> str:
        reasons = []
        for reason, names in self.names.items():
            shown = [os.fsencode(name).decode(errors="replace") for name in sorted(names)[:_EXAMPLES]]
            more = ", ..." if len(names) > _EXAMPLES else ""
            reasons.append(f"{reason}: {len(names):,} ({', '.join(shown)}{more})")
        return "; ".join(reasons)


@dataclass(frozen=True)
class FileListing:
    """The files matched by a path.

    Attributes:
        members: The regular, non-hidden files, sorted by name.
        is_single_file: Whether the path names a single file.
        is_folder: Whether the path names a folder.
        skipped: The entries that were skipped.
    """

    members: tuple[FileEntry, ...]
    is_single_file: bool = False
    is_folder: bool = False
    skipped: SkippedFiles = field(default_factory=SkippedFiles)

    def find_main_reason(self, skipped: SkippedFiles) -> str:
        """Return the reason for which the most bytes were skipped. Those files are most likely the data."""
        sizes = {member.name: member.path.stat().st_size for member in self.members}
        return max(skipped.names, key=lambda reason: sum(sizes.get(name, 0) for name in skipped.names[reason]))


def list_files(path: Path) -> FileListing | None:
    """List the files at a file path, folder or glob pattern, or return None if nothing matches.

    Hidden entries are skipped, as are symlinks to folders, which could form cycles. No file is opened, so pipes,
    sockets and devices are skipped safely.
    """
    if path.is_dir():
        return _folder(path)
    if path.exists():
        return _regular([FileEntry(path, path.name)], SkippedFiles(), alone=True)
    if not glob.has_magic(str(path)):
        return None
    # The leading path components without wildcards.
    fixed = Path(*(path.parts[: next(i for i, part in enumerate(path.parts) if glob.has_magic(part))]))
    matches = [Path(name) for name in glob.glob(str(path), recursive=True)]
    members = [FileEntry(file, file.relative_to(fixed).as_posix()) for file in matches if not file.is_dir()]
    return _regular(members, SkippedFiles()) if members else None


def shuffle_key(member: FileEntry) -> bytes:
    """Return the hash of a file's name, as a sort key that shuffles files deterministically.

    Consecutive files are held out for validation. In alphabetical order, they would come from a few unrepresentative
    folders.
    """
    return hashlib.blake2b(os.fsencode(member.name), digest_size=16).digest()


def _folder(root: Path) -> FileListing:
    left_out = SkippedFiles()
    members: list[FileEntry] = []

    def unread(error: OSError) -> None:
        left_out.add(f"unreadable: {error.strerror}", os.path.relpath(error.filename, root))

    for folder, inner, names in os.walk(root, onerror=unread):
        entries = [(name, Path(folder, name)) for name in (*inner, *names)]
        for name, path in entries:
            relative = path.relative_to(root).as_posix()
            if name.startswith("."):
                left_out.add("hidden", relative)
            elif name not in inner:
                members.append(FileEntry(path, relative))
            elif path.is_symlink():
                left_out.add("symlinks to folders", relative)
        inner[:] = [name for name in inner if not name.startswith(".")]
    return _regular(members, left_out, whole=True)


def _regular(members: list[FileEntry], left_out: SkippedFiles, alone: bool = False, whole: bool = False) -> FileListing:
    """Build a listing of the members that are regular files or symlinks to regular files."""
    kept = []
    for member in sorted(members, key=lambda member: os.fsencode(member.name)):
        try:
            mode = member.path.stat().st_mode
        except OSError as error:
            left_out.add(f"unreadable: {error.strerror}", member.name)
            continue
        if stat.S_ISREG(mode):
            kept.append(member)
        else:
            left_out.add("not regular files", member.name)
    return FileListing(tuple(kept), alone, whole, left_out)
