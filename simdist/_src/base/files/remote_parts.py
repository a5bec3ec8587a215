"""Checkpoint parts (see :mod:`simdist._src.base.files.block_files`) that are stored only at the URL of a run's results.

A run with a URL keeps its files in a local staging folder. Ray actors that reach the URL write and read their parts
there themselves, so that these need neither the driver's disk nor its link.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path, PurePosixPath
from typing import Any

from simdist._src.base.errors import RunError, SimdistError
from simdist._src.base.files.block_files import FileDigest, is_part
from simdist._src.base.files.remote import UrlFolder, open_url_folder, translate_errors


@dataclass(frozen=True)
class RemoteFolder:
    """The folder ``below`` a URL, in a form that can be sent to other processes.

    Attributes:
        token: the contents of the URL's owner file, which tell whether another machine sees the same store.
            None if it has no such file.
        accepts_parts: whether this process is the URL's writer, and its last upload has succeeded.
    """

    url: str = field(repr=False)
    token: str | None
    below: PurePosixPath
    accepts_parts: bool = False

    def open(self) -> UrlFolder:
        return open_url_folder(self.url, str(self.below))

    def is_reachable(self) -> bool:
        """Return whether this process reaches the store that the driver writes to."""
        with suppress(SimdistError), translate_errors(self.url, "read", RunError):
            return self.token is not None and open_url_folder(self.url).read_owner() == self.token
        return False

    def list_sizes(self) -> dict[str, int | None]:
        """Return the size of each file, where the store reports it."""
        with translate_errors(self.url, "read", RunError):
            return self.open().list_files()

    def write(self, contents: Mapping[str, memoryview]) -> None:
        """Store files by name, or raise RunError."""
        folder = self.open()
        with translate_errors(self.url, "written", RunError):
            for name, data in contents.items():
                folder.write_bytes(folder.path(name), bytes(data))


class RemoteParts(Mapping[str, bytes]):
    """The contents of the parts that ``digests`` names. Each is downloaded on access, and only the last is kept."""

    def __init__(self, folder: RemoteFolder, digests: Mapping[str, FileDigest]) -> None:
        self.folder = folder
        self._digests = digests
        self._last: dict[str, bytes] = {}

    def __reduce__(self) -> tuple[type, tuple[object, ...]]:
        return RemoteParts, (self.folder, self._digests)

    def __contains__(self, name: object) -> bool:
        return name in self._digests

    def __iter__(self) -> Iterator[str]:
        return iter(self._digests)

    def __len__(self) -> int:
        return len(self._digests)

    def __getitem__(self, name: str) -> bytes:
        """Return a part, or raise RunError if it cannot be downloaded or is corrupt."""
        expected = self._digests[name].sha256
        if name not in self._last:
            with translate_errors(self.folder.url, "read", RunError):
                data = self._opened.store.cat_file(self._opened.path(name))
            if hashlib.sha256(data).hexdigest() != expected:
                raise RunError(
                    f"got {self.folder.below / name} with other contents than were saved; expected an intact "
                    "checkpoint. Resume without --ray-address to skip it"
                )
            self._last = {name: data}
        return self._last[name]

    @cached_property
    def _opened(self) -> UrlFolder:
        return self.folder.open()


#: The local folders of this process that stand for a remote one.
_links: dict[Path, RemoteFolder] = {}


@contextmanager
def link_folder(folder: Path, remote: RemoteFolder | None) -> Iterator[None]:
    """Let :func:`find_remote_folder` map ``folder`` to ``remote`` within the context."""
    if remote is not None:
        _links[folder.resolve()] = remote
    try:
        yield
    finally:
        _links.pop(folder.resolve(), None)


def update_link(folder: Path, **changes: Any) -> None:
    """Change attributes of the remote folder to which :func:`link_folder` maps ``folder``, if there is one."""
    if (remote := _links.get(folder.resolve())) is not None:
        _links[folder.resolve()] = replace(remote, **changes)


def find_remote_folder(folder: Path) -> RemoteFolder | None:
    """Return where the files of ``folder`` are uploaded to, or None if they stay local."""
    folder = folder.resolve()
    for root in (folder, *folder.parents):
        if (remote := _links.get(root)) is not None:
            return replace(remote, below=remote.below / folder.relative_to(root).as_posix())
    return None


def list_remote_parts(folder: Path) -> dict[str, FileDigest]:
    """Return the parts that the checkpoints below ``folder`` list but do not hold, by their relative path."""
    parts = {}
    for manifest in folder.rglob("step-*/manifest.json"):
        with suppress(ValueError, LookupError, TypeError, AttributeError):  # a damaged checkpoint needs no parts
            for name, digest in json.loads(manifest.read_text(encoding="utf-8"))["files"].items():
                if is_part(name) and not (path := manifest.with_name(name)).exists():
                    parts[path.relative_to(folder).as_posix()] = FileDigest(*digest)
    return parts
