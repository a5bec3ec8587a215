"""Folder synchronization with any fsspec URL, such as ``s3://``, ``gs://``, ``abfs://`` or ``file://``.

:func:`push` uploads a local folder and :func:`pull` downloads one. A remote index of file hashes ensures that only
changed files are transferred. ``summary.json`` is uploaded last, so its presence means that the upload is complete.
"""

from __future__ import annotations

import json
import re
import shlex
import uuid
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any, Literal

from simdist._src.base.errors import RESUME_ADVICE, InputError, RunError, SimdistError, suggest
from simdist._src.base.files.block_files import FileDigest, digest_file
from simdist._src.base.files.import_trust import check_url_allowed
from simdist._src.base.machine.tempdirs import locked_tempdir
from simdist._src.base.url_redaction import (
    MASK,
    URLS_VARIABLE,
    is_redacted,
    redact,
    redact_secrets,
    remember_url,
    restore_data,
)

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

#: Remote index that maps each file to its size and SHA-256.
INDEX_FILE = ".simdist-files.json"
#: Remote file with the random token of the process that currently writes to the folder.
OWNER_FILE = ".simdist-owner"
#: Remote file that is written and removed again to test the permission to write.
_PROBE_FILE = ".simdist-probe"
_OWN_FILES = frozenset({INDEX_FILE, OWNER_FILE, _PROBE_FILE})
#: How the keys of the empty objects end that consoles and Hadoop create for folders.
_FOLDER_SUFFIXES = ("/", "_$folder$")
_CHECKPOINT_FILE = re.compile(r"checkpoints/step-\d+/[^/]+")
#: Ownership tokens of this process, keyed by redacted URL.
_owner_tokens: dict[str, str] = {}
SUMMARY_FILE = "summary.json"
#: Completion markers that readers look for first, and that are therefore uploaded last.
_COMPLETION_MARKERS = ("manifest.json", SUMMARY_FILE)
#: Protocols suggested when an unknown one is given.
_COMMON_PROTOCOLS = ("s3", "gs", "abfs", "file", "hdfs", "sftp", "memory")

_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]+(::|://)")


def is_url(text: str) -> bool:
    """Return whether a string is a URL rather than a local path.

    >>> is_url("s3://bucket/run"), is_url("simplecache::s3://bucket/run"), is_url("runs/mine"), is_url("a.py:Name")
    (True, True, False, False)
    """
    return _URL.match(text) is not None


def join_url(url: str, name: str) -> str:
    """Append a path component to a URL, preserving its query string.

    >>> join_url("s3://bucket/sweep/", "seed=0")
    's3://bucket/sweep/seed=0'
    """
    path, mark, query = url.partition("?")
    return f"{path.removesuffix('/')}/{name}{mark}{query}"


def get_basename(url: str) -> str:
    """Return the last part of a URL's path, without credentials or query."""
    return redact(url).partition("?")[0].rstrip("/").rpartition("/")[2].removeprefix(f"{MASK}@")


def require_credentials(data: object) -> None:
    """Raise InputError if a string or nested data contains a URL whose credentials were masked when it was saved."""
    if isinstance(data, Mapping | list | tuple):
        for item in data.values() if isinstance(data, Mapping) else data:
            require_credentials(item)
    elif isinstance(data, str) and is_redacted(data):
        raise InputError(
            f"the credentials in {data!r} were redacted; expected the full URL. Fill in each {MASK} below, then repeat "
            f"the command (separate several URLs with spaces):\n  export {URLS_VARIABLE}={shlex.quote(data)}"
        )


@dataclass(frozen=True)
class UrlFolder:
    """A folder in an fsspec file system.

    Attributes:
        root: the folder's path within ``store``.
    """

    store: AbstractFileSystem
    root: str

    def path(self, name: str) -> str:
        return f"{self.root}/{name}"

    def list_files(self) -> dict[str, int | None]:
        """Map the relative path of every file in the folder to its size, or to None if the store reports no size."""
        self.store.invalidate_cache()
        # ``exists``, and by default ``find``, would take a failing store for an empty folder.
        try:
            self.store.info(self.root)
        except FileNotFoundError:
            return {}
        options = {} if self.store.async_impl else {"on_error": "raise"}
        entries = self.store.find(self.root, detail=True, **options)
        start = len(self.root) + 1
        sizes = {path[start:]: entry.get("size") for path, entry in entries.items() if entry.get("type") != "directory"}
        folders = {"", *(str(parent) for name in sizes for parent in PurePosixPath(name).parents)}
        return {name: size for name, size in sizes.items() if not (name in folders or name.endswith(_FOLDER_SUFFIXES))}

    def read_owner(self) -> str | None:
        """Return the token of the process that writes to the folder, or None if there is none."""
        self.store.invalidate_cache()
        try:
            return bytes(self.store.cat_file(self.path(OWNER_FILE))).decode(errors="replace")
        except FileNotFoundError:
            return None

    def read_index(self) -> dict[str, list[int | str]]:
        """Read the remote index of file sizes and SHA-256 hashes; return ``{}`` if it is missing or corrupt."""
        try:
            index = json.loads(self.store.cat_file(self.path(INDEX_FILE)))
        except FileNotFoundError, ValueError:
            return {}
        return index if isinstance(index, dict) else {}

    def write_index(self, note: Mapping[str, list[int | str]]) -> None:
        self.write_bytes(self.path(INDEX_FILE), (json.dumps(note, indent=1) + "\n").encode())

    def write_bytes(self, path: str, data: bytes) -> None:
        """Write a file at a path within ``store``, creating its parent directories."""
        self._make_parents(path)
        self.store.pipe_file(path, data)

    def upload(self, file: Path, path: str) -> None:
        """Copy a local file to a path within ``store``, creating its parent directories."""
        self._make_parents(path)
        self.store.put_file(str(file), path)

    def _make_parents(self, path: str) -> None:
        # Stores with real directories have absolute paths. Object stores have ``bucket/key``, and their ``makedirs``
        # would create a misspelled bucket or fail without the permission to do so.
        if path.startswith("/") and (parent := path.rpartition("/")[0]):
            self.store.makedirs(parent, exist_ok=True)


def open_url_folder(url: str, below: str = ".") -> UrlFolder:
    """Open the file system for a URL and return the folder, without listing or reading any files.

    Args:
        below: a path relative to the URL. It is a separate argument because it cannot be appended to a chained URL or
            to one with a query.

    Raises:
        InputError: for an unknown protocol, a missing package or missing credentials.
    """
    from fsspec.core import url_to_fs

    url = restore_data(url)
    require_credentials(url)
    remember_url(url)
    protocol = re.split("::|://", url, maxsplit=1)[0]
    try:
        store, root = url_to_fs(url)
    except ImportError as error:
        raise InputError(
            f"got the URL {url!r}, which needs a package that is not installed ({_first_line(error, url)}); expected "
            "it in simdist's environment: pip install s3fs for s3://, gcsfs for gs://, adlfs for abfs://, paramiko for "
            "sftp://"
        ) from _safe_cause(error, url)
    except ValueError as error:
        from fsspec.registry import known_implementations

        known = ", ".join(f"{name}://" for name in _COMMON_PROTOCOLS)
        raise InputError(
            f"got the URL {url!r} ({_first_line(error, url)}); expected a protocol that fsspec supports, such as "
            f"{known}.{suggest(protocol, known_implementations)}"
        ) from _safe_cause(error, url)
    except Exception as error:  # Each backend raises its own connection errors.
        raise InputError(
            f"got the URL {url!r}, which cannot be opened ({_first_line(error, url)}); expected a reachable store"
        ) from _safe_cause(error, url)
    root = root.rstrip("/")
    if not root:
        raise InputError(
            f"got the URL {url!r}, which names no folder; expected one, such as {join_url(url, 'results')!r}"
        )
    return UrlFolder(store, root if below == "." else f"{root}/{below}")


@contextmanager
def download_temporary_copy(url: str) -> Iterator[Path]:
    """Download the file or folder at a URL and yield the path of a temporary copy with the same name.

    Raises:
        InputError: if nothing exists at the URL or it cannot be read.
    """
    check_url_allowed(url)
    remote = open_url_folder(url)
    with locked_tempdir() as folder:
        local = folder / "copy" / Path(remote.root.partition("?")[0]).name  # The extension identifies the format.
        with translate_errors(url, "read", InputError):
            is_file = remote.store.isfile(remote.root)
            files = (
                {remote.root: local} if is_file else {remote.path(name): local / name for name in remote.list_files()}
            )
            # Remote names are untrusted and could point outside the temporary folder.
            if not files or any(".." in path.parts or not path.is_relative_to(local) for path in files.values()):
                raise InputError(f"got {url!r}, which is empty or has unsafe file names; expected a file or a folder")
            for source, path in files.items():
                path.parent.mkdir(parents=True, exist_ok=True)
                remote.store.get_file(source, str(path))
        yield local


@contextmanager
def translate_errors(url: str, action: str, kind: type[SimdistError]) -> Iterator[None]:
    """Re-raise storage backend exceptions as the exception class ``kind``, with credentials redacted."""
    try:
        yield
    except SimdistError:
        raise
    except Exception as error:  # botocore, gcsfs, ... each have their own base classes
        reason = "no permission" if isinstance(error, PermissionError) else type(error).__name__
        raise kind(
            f"{url!r} could not be {action} ({reason}: {_first_line(error, url)}); expected a location that this "
            "machine's credentials can read and write"
        ) from _safe_cause(error, url)


def push(
    folder: Path,
    url: str,
    *,
    mirror: bool = True,
    below: str = ".",
    uploaded: Mapping[str, FileDigest] = {},
    skipped: Container[Path] = (),
) -> list[str]:
    """Upload the changed files of a local folder to a URL and return their relative paths.

    Hidden files, such as partially written ones, are skipped.

    Args:
        mirror: whether to delete the earlier uploads and the checkpoint files that no longer exist locally.
        below: the destination subfolder, relative to the URL.
        uploaded: files that belong to the folder but exist only at the URL, by relative path.
        skipped: local files to leave out, such as unchanged downloads, of which the URL may have newer versions.

    Raises:
        InputError: if the URL is invalid.
        RunError: if a write fails. Calling this function again resumes the upload.
    """
    remote = open_url_folder(url, below)
    with translate_errors(url, "written", RunError):
        previous = remote.read_index()
        sizes = remote.list_files()
        names = [name for name in list_local_files(folder) if folder / name not in skipped]
        current: dict[str, list[Any]] = {name: [*digest_file(folder / name)] for name in names}

        def is_there(name: str) -> bool:
            return previous.get(name) == current[name] and name in sizes and sizes[name] in (None, current[name][0])

        changed = sorted((name for name in current if not is_there(name)), key=lambda name: (_upload_order(name), name))
        current |= {name: [*digest] for name, digest in uploaded.items()}
        # An upload that broke off leaves checkpoint files that are in no index.
        ours = (name for name in sizes if name in previous or _CHECKPOINT_FILE.fullmatch(name))
        stale = [name for name in ours if name not in current] if mirror else []
        removed = sorted(stale, key=lambda name: (-_upload_order(name), name))
        if not changed and not removed:
            return []
        if SUMMARY_FILE in sizes and SUMMARY_FILE in changed:
            # The summary marks the folder as complete, so remove it before changing other files.
            remote.store.rm_file(remote.path(SUMMARY_FILE))
        for name in changed:
            if name != SUMMARY_FILE:
                remote.upload(folder / name, remote.path(name))
        # Delete after uploading, so that an interruption leaves an extra checkpoint rather than none.
        for name in removed:
            remote.store.rm_file(remote.path(name))
        if SUMMARY_FILE in changed:
            remote.upload(folder / SUMMARY_FILE, remote.path(SUMMARY_FILE))
        remote.write_index({**({} if mirror else previous), **current})
    return changed


def push_file(file: Path, url: str, *, below: str = ".") -> None:
    """Upload one file to a URL.

    Raises:
        InputError: if the URL is invalid.
        RunError: if the write fails.
    """
    remote = open_url_folder(url, below)
    with translate_errors(url, "written", RunError):
        remote.upload(file, remote.root)


def pull(url: str, folder: Path, wanted: Callable[[str], bool] = lambda name: True, *, below: str = ".") -> list[str]:
    """Download the changed files of a remote folder and return their relative paths.

    Args:
        folder: the local destination, created if needed. Files that are already up to date are left untouched.
        wanted: a predicate on relative paths that selects the files to download.
        below: the subfolder to download, relative to the URL.

    Raises:
        InputError: if the URL is invalid, unreadable or empty.
    """
    remote = open_url_folder(url, below)
    with translate_errors(url, "read", InputError):
        names = [name for name in remote.list_files() if name.rpartition("/")[2] not in _OWN_FILES]
        if not names:
            raise InputError(f"got the URL {url!r}, which is empty; expected a run or sweep folder")
        index = remote.read_index()
        fetched = []
        for name in sorted(filter(wanted, names)):
            if ".." in name.split("/") or name.startswith("/"):  # a key such as run//tmp/x gives an absolute name
                raise InputError(f"got the URL {url!r} with a file {name!r}; expected only paths inside the folder")
            target = folder / name
            if target.is_file() and index.get(name) == [*digest_file(target)]:
                continue
            target.parent.mkdir(parents=True, exist_ok=True)
            partial = target.with_name(f".{target.name}.fetching")
            remote.store.get_file(remote.path(name), str(partial))
            partial.replace(target)
            fetched.append(name)
    return fetched


def identify_contents(url: str) -> Literal["run", "sweep", "other"] | None:
    """Return what a URL holds, or None if it is free for new results. Raise InputError if it cannot be read."""
    remote = open_url_folder(url)
    with translate_errors(url, "used", InputError):
        existing = remote.list_files().keys()
    if "sweep.yaml" in existing:
        return "sweep"
    if "scenario.yaml" in existing:
        return "run"
    # With an owner, any other files are from a first upload that broke off.
    return None if OWNER_FILE in existing or existing <= _OWN_FILES else "other"


def claim_url(url: str, kind: Literal["run", "sweep"]) -> bool:
    """Check that a run or sweep can store its results at a URL without overwriting others. The URL stays as it is.

    Returns:
        Whether the URL already holds a sweep that can be resumed.

    Raises:
        InputError: if the URL is not writable, or is not empty and not a sweep being resumed.
    """
    contents = identify_contents(url)
    resumable = contents == kind == "sweep"
    if contents is not None and not resumable:
        held = "files that simdist did not create" if contents == "other" else f"a {contents}"
        raise InputError(
            f"--out: got {url!r}, which already holds {held}; expected a new or empty folder: choose another --out"
            + (RESUME_ADVICE if contents == kind else "")
        )
    if contents is None:  # Detect missing write permission now rather than after hours of training.
        remote = open_url_folder(url)
        with translate_errors(url, "used", InputError):
            remote.write_bytes(remote.path(_PROBE_FILE), b"")
        with suppress(RunError), translate_errors(url, "written", RunError):
            remote.store.rm_file(remote.path(_PROBE_FILE))
    return resumable


def take_ownership(url: str) -> None:
    """Mark this process as the writer of a URL by storing a random token there.

    Object stores have no locks, so a previous writer detects the takeover through :func:`check_ownership`.

    Raises:
        InputError: if the URL is not writable.
    """
    remote = open_url_folder(url)
    with translate_errors(url, "used", InputError):
        _owner_tokens[redact(url)] = uuid.uuid4().hex
        remote.write_bytes(remote.path(OWNER_FILE), _owner_tokens[redact(url)].encode())


def get_owner_token(url: str) -> str | None:
    """Return the token with which this process has marked itself as the URL's writer, if it has."""
    return _owner_tokens.get(redact(url))


def check_ownership(url: str) -> None:
    """Check that no other process has since marked itself as the URL's writer, if this one did so earlier.

    Raises:
        RunError: if another command has taken over the URL.
    """
    if redact(url) not in _owner_tokens:
        return
    with translate_errors(url, "read", RunError):
        token = open_url_folder(url).read_owner()
    if token not in (None, _owner_tokens[redact(url)]):  # the owner file may have been deleted externally
        raise RunError(f"{url!r} was taken over by another command; expected a separate URL for each command")


def list_local_files(folder: Path) -> list[str]:
    """Return the sorted relative paths of all files in a folder, excluding hidden files and folders."""
    names = (path.relative_to(folder) for path in folder.rglob("*") if path.is_file())
    return sorted(name.as_posix() for name in names if not any(part.startswith(".") for part in name.parts))


def _upload_order(name: str) -> int:
    """Return a sort key that uploads files that signal completion, such as ``summary.json``, after all others."""
    base = name.rpartition("/")[2]
    return _COMPLETION_MARKERS.index(base) + 1 if base in _COMPLETION_MARKERS else 0


def _safe_cause(error: Exception, url: str) -> Exception | None:
    """Return the exception to chain, or None if a traceback could reveal credentials through it."""
    return error if redact(url) == restore_data(url) else None


def _first_line(error: BaseException, url: str) -> str:
    lines = redact_secrets(str(error), restore_data(url)).strip().splitlines()
    return lines[0] if lines else type(error).__name__
