"""What travels to the nodes of a cluster: this package, the working directory, and the paths that lead into it.

Ray copies both to every node (its ``runtime_env``) and starts actors inside of the copy. A scenario names the user's
files by whole paths, which hold on the driver's machine only; an actor reads them from its own copy.
"""

from __future__ import annotations

import glob
import json
import os
import pickle
import re
import stat
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from simdist.errors import InputError
from simdist.registry import arrive, typed_in

PACKAGE = Path(__file__).parents[1]

#: stays behind, besides what .gitignore and .rayignore name, and what cannot travel: results, environments, caches
STAYS = (
    *("/runs/*", "!/runs/*.py", ".git", ".venv", "venv"),
    *("__pycache__", ".mypy_cache", ".pytest_cache", ".ruff_cache", ".hypothesis"),
)

#: bytes that may travel without a word
HEAVY = 50_000_000

#: bytes of which Ray makes no package that it takes (512 MiB, compressed), even of texts, which shrink to a quarter; it
#: would read and compress all of them first
TOO_HEAVY = 4 * 512 * 2**20

#: set by Ray for the driver of a submitted job
_JOB = "RAY_JOB_CONFIG_JSON_ENV_VAR"
_UPLOAD = "upload_py_modules_if_needed"

#: a whole path, alone, as a corpus (``file:PATH``), or of a class in a file (``PATH.py:Name``, with settings or not)
_PATH = re.compile(r"(?P<before>(?:file:)?)(?P<path>/.*?)(?P<after>(?<=\.py):[A-Za-z_].*)?")


def runtime_env() -> dict[str, Any]:
    """Return the ``runtime_env`` of a driver that attaches to a cluster: what its job has not brought along by itself.

    Raises:
        InputError: when the working directory is gone, or far too big.
    """
    given = json.loads(os.environ.get(_JOB) or "{}").get("runtime_env") or {}
    env: dict[str, Any] = {}
    if "py_modules" not in given:
        env["py_modules"] = [str(PACKAGE)]
    if "working_dir" not in given:
        env["working_dir"] = _working_directory()
    home = env.get("working_dir")
    if env and "excludes" not in given:
        stays = list(cannot_travel(home)) if home else []
        env["excludes"] = [*STAYS, *map(_literally, stays)]
        if outward := sorted(path for path in stays if home and _leads_out(home, path)):
            _tell(
                f"links that lead out of the working directory do not travel to the nodes: {_some(outward)}; where a "
                "node needs what is there, copy it into the directory, or name its own path if all nodes have it"
            )
    if home:
        _tell_weight(home, env.get("excludes", []))
    return env


@contextmanager
def package_whole() -> Iterator[None]:
    """Let this package travel whole while Ray attaches.

    Ray leaves out of modules what is to stay of the working directory, and has no setting against it: a link called
    ``results`` there would cost ``simdist.results``.
    """
    import ray._private.worker as inside

    upload: Any = getattr(inside, _UPLOAD, None)

    def whole(env: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        if env.get("py_modules") != [str(PACKAGE)]:
            return upload(env, *args, **kwargs)
        env["py_modules"] = upload({**env, "excludes": ["__pycache__"]}, *args, **kwargs)["py_modules"]
        return env

    setattr(inside, _UPLOAD, whole)
    try:
        yield
    finally:
        setattr(inside, _UPLOAD, upload)


def _tell_weight(folder: str, excludes: Sequence[str]) -> None:
    """Say what travels where that is much: every node gets all of it, and nothing is computed until then.

    Raises:
        InputError: when it is so much that Ray would refuse it, after minutes.
    """
    sizes = weights(Path(folder), excludes)
    total = sum(sizes.values())
    if total <= HEAVY:
        return
    largest = sorted(sizes, key=lambda name: -sizes[name])[:3]
    parts = ", ".join(f"{name} {sizes[name] / 1e6:.0f} MB" for name in largest)
    remedy = f"a line for each file or folder in {folder}/.rayignore leaves out what nodes do not need"
    if total > TOO_HEAVY:
        raise InputError(
            f"got {total / 1e6:.0f} MB in the working directory (most: {parts}), which would travel to every node; "
            f"expected at most 512 MiB, compressed: {remedy}"
        )
    _tell(f"{total / 1e6:.0f} MB of the working directory travel to every node (most: {parts}); {remedy}")


def weights(folder: Path, excludes: Sequence[str]) -> dict[str, int]:
    """Return how many bytes of a folder travel, by its immediate entries, as Ray itself chooses them.

    It has no public function for that; where a version of Ray has another one, nothing is counted.
    """
    from ray._private.runtime_env import packaging as inside

    sizes: dict[str, int] = defaultdict(int)

    def weigh(path: Path) -> None:
        if path.is_file():
            sizes[path.relative_to(folder).parts[0]] += path.stat().st_size

    with suppress(AttributeError, TypeError, OSError):
        patterns = [inside._get_excludes(folder, list(excludes))]
        ignored = os.environ.get("RAY_RUNTIME_ENV_IGNORE_GITIGNORE", "0") != "1"
        inside._dir_travel(folder, patterns, weigh, include_gitignore=ignored)
    return dict(sizes)


@cache
def _tell(news: str) -> None:
    """Print a line on stderr, once: a run that starts again attaches anew."""
    print(f"simdist: {news}", file=sys.stderr)


def _some(paths: Sequence[str]) -> str:
    return ", ".join(paths[:3]) + (f" and {len(paths) - 3} more" if len(paths) > 3 else "")


def cannot_travel(folder: str) -> Iterator[str]:
    """Yield the paths below a folder at which Ray would wait or go round for ever, or fail.

    These are pipes, sockets and devices, links to nothing or to a folder that they are in, and what may not be read;
    and links out of the folder, behind which may be any amount of whatever else is on this machine.
    """
    root = os.stat(folder)
    yield from _below(folder, "", frozenset({(root.st_dev, root.st_ino)}))


def _below(root: str, inside: str, above: frozenset[tuple[int, int]]) -> Iterator[str]:
    for name in os.listdir(os.path.join(root, inside)):
        if name in STAYS or (inside == "runs" and not name.endswith(".py")):
            continue
        path = os.path.join(inside, name)
        whole = os.path.join(root, path)
        try:
            found = os.stat(whole)
        except OSError:
            yield path
            continue
        this = (found.st_dev, found.st_ino)
        if _leads_out(root, path):
            yield path
        elif stat.S_ISDIR(found.st_mode) and this not in above and os.access(whole, os.R_OK | os.X_OK):
            yield from _below(root, path, above | {this})
        elif not stat.S_ISREG(found.st_mode) or not os.access(whole, os.R_OK):
            yield path


def _leads_out(root: str, path: str) -> bool:
    """Return whether a path below a folder is a link to something that is not below it."""
    whole, home = os.path.join(root, path), os.path.realpath(root)
    return os.path.islink(whole) and os.path.commonpath([home, os.path.realpath(whole)]) != home


def _literally(path: str) -> str:
    """Return the pattern of a .gitignore that fits a path; Ray's reader knows no way to write odd characters."""
    return "/" + re.sub(r"[^\w/.,=+-]", "?", path)


@dataclass(frozen=True)
class Luggage:
    """Plain settings on their way from the driver to an actor.

    Attributes:
        data: the settings, with the driver's paths.
        home: the driver's working directory.
        files: the whole paths in ``data`` at which the driver finds something.
        typed: what ``data`` name of the driver's notebook, pickled with all that it uses; empty: nothing.
    """

    data: Mapping[str, Any]
    home: str
    files: frozenset[str]
    typed: bytes = b""

    @classmethod
    def packed(cls, data: Mapping[str, Any]) -> Luggage:
        """Pack settings, in the driver.

        Raises:
            InputError: for a class or function from a notebook that cannot travel.
        """
        found: set[str] = set()

        def note(path: str) -> str:
            if _is_there(path):
                found.add(path)
            return path

        _with_paths(data, note)
        return cls(data, _working_directory(), frozenset(found), _pickled(typed_in(data)))

    def unpacked(self) -> dict[str, Any]:
        """Return the settings with paths that lead to this node's copies, in an actor.

        Nothing changes where the working directory has not travelled: on an embedded Ray.

        Raises:
            InputError: for a file that this node does not have.
        """
        if self.typed:
            arrive(pickle.loads(self.typed))
        return self.at(os.getcwd(), this_node()) if _has_travelled() else dict(self.data)

    def path_here(self, path: str) -> str:
        """Return where this node has a file of the driver's."""
        return self._here(path, os.getcwd(), this_node()) if _has_travelled() else path

    def at(self, copy: str, place: str) -> dict[str, Any]:
        """Return the settings for where a copy of the working directory is.

        Args:
            copy: its path.
            place: the machine's name, for messages.

        Raises:
            InputError: for a file that is neither in the copy nor at its own place.
        """
        unpacked: dict[str, Any] = _with_paths(self.data, lambda path: self._here(path, copy, place))
        return unpacked

    def _here(self, path: str, copy: str, place: str) -> str:
        inside = os.path.relpath(path, self.home)
        travelled = os.path.join(copy, inside)
        if not inside.startswith(os.pardir) and _is_there(travelled):
            return travelled
        if path in self.files and not _is_there(path):
            raise InputError(
                f"got {path!r}, which is not on {place}; expected a file below the working directory {self.home!r}, "
                f"which travels to every node (but for what .gitignore or .rayignore name, links out of it, and "
                f"{', '.join(STAYS)}), or a path that all nodes share"
            )
        return path


def this_node() -> str:
    """Name the machine of an actor or task, for messages."""
    import ray

    return f"the Ray node {ray.util.get_node_ip_address()}"


def _has_travelled() -> bool:
    import ray

    return "working_dir" in ray.get_runtime_context().runtime_env


def _pickled(things: Mapping[str, Any]) -> bytes:
    if not things:
        return b""
    from ray import cloudpickle

    try:
        data: bytes = cloudpickle.dumps(things)
    except Exception as error:  # whatever objects raise that cannot be pickled
        raise InputError(
            f"got {', '.join(things)} from a notebook's cells, which cannot travel to Ray's processes "
            f"({type(error).__name__}: {error}); expected engine 'inline' or 'stacked', or what they use in a file"
        ) from error
    return data


def _working_directory() -> str:
    try:
        return os.getcwd()
    except OSError as error:
        raise InputError(
            f"the working directory is gone ({error.strerror}); expected an existing one: go to another folder"
        ) from error


def _is_there(path: str) -> bool:
    """Whether there is such a file or folder, or one that fits where it is a pattern."""
    return os.path.exists(path) or (glob.has_magic(path) and next(glob.iglob(path, recursive=True), None) is not None)


def _with_paths(value: Any, change: Callable[[str], str]) -> Any:
    """Return plain data with every whole path in it changed."""
    if isinstance(value, Mapping):
        return {key: _with_paths(item, change) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_with_paths(item, change) for item in value]
    found = _PATH.fullmatch(value) if isinstance(value, str) else None
    if found is None:
        return value
    return f"{found['before']}{change(found['path'])}{found['after'] or ''}"
