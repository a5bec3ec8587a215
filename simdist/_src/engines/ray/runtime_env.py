"""Upload of this package and the working directory to a Ray cluster, and translation of paths on its nodes.

Ray copies both to every node (as its ``runtime_env``) and starts actors inside the copy. A scenario refers to user
files by absolute paths that are valid only on the driver's machine, so actors map them to their own copy.
"""

from __future__ import annotations

import glob
import os
import pickle
import platform
import re
import stat
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any
from zipfile import ZIP_DEFLATED

from simdist._src.base.errors import InputError, join_first
from simdist._src.base.machine.ray_job import read_job_environment
from simdist._src.base.machine.terminal import print_notice
from simdist._src.base.settings.registry import collect_notebook_definitions, register_notebook_definitions
from simdist._src.engines.ray.internals import find_private, patch_private

PACKAGE = Path(__file__).parents[3]

#: Results, environments and caches are never uploaded. Neither are files that .gitignore or .rayignore list, or that
#: Ray cannot package.
DEFAULT_EXCLUDES = (
    *("/runs/*", "!/runs/*.py", ".git", ".venv", "venv"),
    *("__pycache__", ".mypy_cache", ".pytest_cache", ".ruff_cache", ".hypothesis"),
)

#: Uploads larger than this many bytes trigger a notice.
UPLOAD_WARNING_BYTES = 50_000_000

#: Uploads larger than this many bytes exceed Ray's limit (512 MiB compressed) even if they shrink to a quarter, as text
#: does. Ray would only find out after reading and compressing everything.
UPLOAD_LIMIT_BYTES = 4 * 512 * 2**20

#: Prints a notice to stderr only once, even if a restarted run attaches again.
_notify_once = cache(print_notice)
_PACKAGING = "ray._private.runtime_env.packaging"
_UPLOAD = "upload_py_modules_if_needed"

#: An absolute path: bare, as a corpus (``file:PATH``), or as a class in a file (``PATH.py:Name``, with optional
#: settings).
_PATH = re.compile(r"(?P<before>(?:file:)?)(?P<path>/.*?)(?P<after>(?<=\.py):[A-Za-z_].*)?")


def build_runtime_env() -> dict[str, Any]:
    """Return Ray's ``runtime_env`` for attaching to a cluster, omitting fields that a submitted job already sets.

    Raises:
        InputError: if the working directory no longer exists or is far too large.
    """
    job_env = read_job_environment()
    env: dict[str, Any] = {}
    if "py_modules" not in job_env:
        env["py_modules"] = [str(PACKAGE)]
    if "working_dir" not in job_env:
        env["working_dir"] = _working_directory()
    home = env.get("working_dir")
    if env and "excludes" not in job_env:
        excluded = list(find_unuploadable_paths(home)) if home else []
        env["excludes"] = [*DEFAULT_EXCLUDES, *map(_exclude_pattern, excluded)]
        if outward := sorted(path for path in excluded if home and _points_outside(home, path)):
            _notify_once(
                "symlinks that point outside the working directory are not uploaded to the nodes: "
                f"{join_first(outward, 3)}; if the nodes need a target, copy it into the directory, or use its real "
                "path if all nodes have it"
            )
    if home:
        _check_upload_size(home, env.get("excludes", []))
    return env


@contextmanager
def upload_full_package() -> Iterator[None]:
    """Keep the working directory's exclude patterns from applying to this package, and compress all uploads.

    Ray applies ``excludes`` to ``py_modules`` too and has no setting to prevent it. An excluded symlink named
    ``reports`` would otherwise remove the package of that name from the upload. Ray's own archives are not compressed,
    and nodes on slow links would not receive them in time.
    """

    def whole(upload: Any, env: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        if env.get("py_modules") != [str(PACKAGE)]:
            return upload(env, *args, **kwargs)
        env["py_modules"] = upload({**env, "excludes": ["__pycache__"]}, *args, **kwargs)["py_modules"]
        return env

    with (
        patch_private("ray._private.worker", _UPLOAD, lambda upload: partial(whole, upload)),
        patch_private(_PACKAGING, "ZipFile", lambda archive: partial(archive, compression=ZIP_DEFLATED)),
    ):
        yield


def _check_upload_size(folder: str, excludes: Sequence[str]) -> None:
    """Warn if the working directory upload is large, since every node must download it before the run starts.

    Raises:
        InputError: if the upload is so large that Ray would reject it after minutes of work.
    """
    sizes = measure_upload_sizes(Path(folder), excludes)
    total = sum(sizes.values())
    if total <= UPLOAD_WARNING_BYTES:
        return
    largest = sorted(sizes, key=lambda name: -sizes[name])[:3]
    parts = ", ".join(f"{name} {sizes[name] / 1e6:.0f} MB" for name in largest)
    remedy = f"list files or folders that the nodes do not need in {folder}/.rayignore"
    if total > UPLOAD_LIMIT_BYTES:
        raise InputError(
            f"got {total / 1e6:.0f} MB in the working directory (largest: {parts}), which would be uploaded to every "
            f"node; expected at most 512 MiB, compressed: {remedy}"
        )
    _notify_once(f"uploading {total / 1e6:.0f} MB of the working directory to every node (largest: {parts}); {remedy}")


def measure_upload_sizes(folder: Path, excludes: Sequence[str]) -> dict[str, int]:
    """Return the bytes that Ray would upload from each top-level entry of a folder.

    This uses private Ray functions; the result is empty if the installed Ray version lacks them.
    """
    inside = find_private(_PACKAGING)
    sizes: dict[str, int] = defaultdict(int)

    def weigh(path: Path) -> None:
        if path.is_file():
            sizes[path.relative_to(folder).parts[0]] += path.stat().st_size

    with suppress(AttributeError, TypeError, OSError):
        patterns = [inside._get_excludes(folder, list(excludes))]
        ignored = os.environ.get("RAY_RUNTIME_ENV_IGNORE_GITIGNORE", "0") != "1"
        inside._dir_travel(folder, patterns, weigh, include_gitignore=ignored)
    return dict(sizes)


def find_unuploadable_paths(folder: str) -> Iterator[str]:
    """Yield the relative paths under a folder that must be excluded from the upload.

    Ray hangs or fails on pipes, sockets, devices, dangling or cyclic symlinks, and unreadable entries. Symlinks that
    point outside the folder are excluded too, because they could upload any amount of unrelated data.
    """
    root = os.stat(folder)
    yield from _find_unuploadable(folder, "", frozenset({(root.st_dev, root.st_ino)}))


def _find_unuploadable(root: str, inside: str, above: frozenset[tuple[int, int]]) -> Iterator[str]:
    for name in os.listdir(os.path.join(root, inside)):
        if name in DEFAULT_EXCLUDES or (inside == "runs" and not name.endswith(".py")):
            continue
        path = os.path.join(inside, name)
        full_path = os.path.join(root, path)
        try:
            status = os.stat(full_path)
        except OSError:
            yield path
            continue
        inode = (status.st_dev, status.st_ino)
        if _points_outside(root, path):
            yield path
        elif stat.S_ISDIR(status.st_mode) and inode not in above and os.access(full_path, os.R_OK | os.X_OK):
            yield from _find_unuploadable(root, path, above | {inode})
        elif not stat.S_ISREG(status.st_mode) or not os.access(full_path, os.R_OK):
            yield path


def _points_outside(root: str, path: str) -> bool:
    """Return whether ``path``, relative to ``root``, is a symlink to a target outside ``root``."""
    full_path, home = os.path.join(root, path), os.path.realpath(root)
    return os.path.islink(full_path) and os.path.commonpath([home, os.path.realpath(full_path)]) != home


def _exclude_pattern(path: str) -> str:
    """Return a .gitignore pattern that matches a path, with ``?`` for special characters, which Ray cannot escape."""
    return "/" + re.sub(r"[^\w/.,=+-]", "?", path)


@dataclass(frozen=True)
class PortableConfig:
    """Settings as plain data, packaged for sending from the driver to an actor or task on another node.

    Attributes:
        data: the settings, with the driver's paths.
        home: the driver's working directory.
        files: the absolute paths in ``data`` that exist on the driver.
        notebook_pickle: pickled notebook-defined classes and functions that ``data`` refers to; empty if there are
            none.
    """

    data: Mapping[str, Any]
    home: str
    files: frozenset[str]
    notebook_pickle: bytes = b""

    @classmethod
    def pack(cls, data: Mapping[str, Any]) -> PortableConfig:
        """Package settings on the driver.

        Raises:
            InputError: if a class or function defined in a notebook cannot be pickled.
        """
        existing: set[str] = set()

        def note(path: str) -> str:
            if _exists(path):
                existing.add(path)
            return path

        _map_paths(data, note)
        return cls(
            data, _working_directory(), frozenset(existing), _pickle_definitions(collect_notebook_definitions(data))
        )

    def unpack(self) -> dict[str, Any]:
        """Return the settings with their paths mapped to this node's copy of the working directory.

        Paths are unchanged on a private local Ray, where nothing is uploaded.

        Raises:
            InputError: if a file is missing on this node.
        """
        if self.notebook_pickle:
            register_notebook_definitions(pickle.loads(self.notebook_pickle))
        return self.relocate(os.getcwd(), format_node_name()) if _was_uploaded() else dict(self.data)

    def local_path(self, path: str) -> str:
        """Map a path on the driver to the corresponding path on this node."""
        return self._map_path(path, os.getcwd(), format_node_name()) if _was_uploaded() else path

    def restore_paths(self, value: Any) -> Any:
        """Return plain data or a message with the driver's working directory in place of this node's copy."""
        if isinstance(value, Mapping):
            return {key: self.restore_paths(item) for key, item in value.items()}
        if isinstance(value, (list, tuple)):
            return [self.restore_paths(item) for item in value]
        return value.replace(os.getcwd(), self.home) if isinstance(value, str) and _was_uploaded() else value

    def relocate(self, copy: str, place: str) -> dict[str, Any]:
        """Return the settings with their paths mapped to a copy of the working directory.

        Args:
            copy: path of the copy.
            place: name of the machine, for error messages.

        Raises:
            InputError: if a file exists neither in the copy nor at its original path.
        """
        unpacked: dict[str, Any] = _map_paths(self.data, lambda path: self._map_path(path, copy, place))
        return unpacked

    def _map_path(self, path: str, copy: str, place: str) -> str:
        relative = os.path.relpath(path, self.home)
        uploaded = os.path.join(copy, relative)
        if not relative.startswith(os.pardir) and _exists(uploaded):
            return uploaded
        if path in self.files and not _exists(path):
            raise InputError(
                f"got {path!r}, which is not on {place}; expected a file under the working directory {self.home!r}, "
                "which is uploaded to every node (except for entries in .gitignore or .rayignore, symlinks that "
                f"point outside it, and {', '.join(DEFAULT_EXCLUDES)}), or a path that all nodes share"
            )
        return path


@contextmanager
def explain_missing_uploads() -> Iterator[None]:
    """Name the upload as the cause if the user's code misses a file or module on a node, although the driver has it."""
    try:
        yield
    except Exception as error:  # the user's code and its callers wrap these errors in others
        cause: BaseException | None = error
        while cause is not None and not isinstance(cause, FileNotFoundError | ModuleNotFoundError):
            cause = cause.__context__
        if cause is None or not _was_uploaded():
            raise
        raise InputError(
            f"{format_node_name()} lacks a file or module ({error}). The upload of the working directory leaves out "
            "what .gitignore or .rayignore lists. If it is listed, remove the entry, set "
            "RAY_RUNTIME_ENV_IGNORE_GITIGNORE=1 to disregard .gitignore, or use a path that all nodes share"
        ) from error


def format_node_name() -> str:
    """Return a description of the current Ray node for error messages."""
    import ray

    return f"the Ray node {ray.util.get_node_ip_address()} ({platform.node()})"


def get_node_id() -> str:
    """Return Ray's ID of the current node."""
    import ray

    return str(ray.get_runtime_context().get_node_id())


def _was_uploaded() -> bool:
    import ray

    return "working_dir" in ray.get_runtime_context().runtime_env


def _pickle_definitions(definitions: Mapping[str, Any]) -> bytes:
    if not definitions:
        return b""
    from ray import cloudpickle

    try:
        data: bytes = cloudpickle.dumps(definitions)
    except Exception as error:  # unpicklable objects can raise any exception
        raise InputError(
            f"got {', '.join(definitions)} from notebook cells, which cannot be pickled for Ray's processes "
            f"({type(error).__name__}: {error}); expected engine 'inline' or 'stacked', or their dependencies defined "
            "in a file"
        ) from error
    return data


def _working_directory() -> str:
    try:
        return os.getcwd()
    except OSError as error:
        raise InputError(
            f"the working directory no longer exists ({error.strerror}); expected an existing one: change to another "
            "folder"
        ) from error


def _exists(path: str) -> bool:
    """Return whether a path exists or, if it is a glob pattern, has a match."""
    return os.path.exists(path) or (glob.has_magic(path) and next(glob.iglob(path, recursive=True), None) is not None)


def _map_paths(value: Any, change: Callable[[str], str]) -> Any:
    """Return a copy of nested plain data with ``change`` applied to every absolute path."""
    if isinstance(value, Mapping):
        return {key: _map_paths(item, change) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_map_paths(item, change) for item in value]
    match = _PATH.fullmatch(value) if isinstance(value, str) else None
    if match is None:
        return value
    return f"{match['before']}{change(match['path'])}{match['after'] or ''}"
