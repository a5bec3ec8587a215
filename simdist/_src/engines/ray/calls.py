"""The calls of :mod:`.machine.parallel_calls` as Ray tasks, on nodes that need not see the driver's files.

A call takes along the settings, tables and recordings of its folders. Paths into those folders lead to the copies on
the node, and to the originals again in the result.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, is_dataclass
from functools import cache, partial
from importlib import metadata
from io import BytesIO
from itertools import count
from pathlib import Path
from typing import IO, Any

from ray import cloudpickle

from simdist._src.base.errors import InputError, SimdistError
from simdist._src.base.files.import_trust import block_scenario_imports
from simdist._src.base.machine.gc_control import disable_full_gc
from simdist._src.base.machine.parallel_calls import send_calls_to
from simdist._src.base.machine.tempdirs import locked_tempdir
from simdist._src.base.machine.terminal import print_notice
from simdist._src.engines.ray.file_transfer import write_chunk
from simdist._src.engines.ray.runtime_env import format_node_name
from simdist._src.engines.ray.tasks import FolderJob, run_folder_jobs

#: The libraries that simulate, write tables and draw. A node with other versions could give other output.
_LIBRARIES = ("matplotlib", "networkx", "pyarrow", "pydantic")
_SENT_SUFFIXES = (".json", ".parquet", ".yaml")
_RESULT_FILE = "result.pickle"
_CloudPickler: Any = cloudpickle.CloudPickler


@contextmanager
def run_calls_as_tasks() -> Iterator[None]:
    """Send the parallel calls within the block to the connected Ray."""
    with locked_tempdir() as scratch, send_calls_to(_Calls(scratch).start):
        yield


class _Calls:
    """Calls that wait in a queue until a result is requested. All of them then run, and write to ``scratch``."""

    def __init__(self, scratch: Path) -> None:
        self._scratch = scratch
        self._numbers = count(1)
        self._queued: list[FolderJob] = []
        self._has_warned = False

    def start(self, function: Callable[[], Any], reads: Collection[Path]) -> Callable[[], Any]:
        """Queue a call, and return a function that waits for its result."""
        folders = sorted(reads)
        sent = BytesIO()
        sender = _Pickler(sent, folders)
        sender.dump(function)
        # The same pickler refers to the objects that it has written, so the node finds them in this list.
        anchors = [*sender.by_identity.values()]
        sender.dump(anchors)
        files = [dict(_read_files(folder)) for folder in folders]
        call = _Call(sent.getvalue(), [*map(str, folders)], files, _get_versions())
        job = FolderJob(f"report task {next(self._numbers)}", call.fill)
        self._queued.append(job)
        return partial(self._wait, job.name, function, folders, anchors)

    def _wait(self, name: str, function: Callable[[], Any], folders: list[Path], anchors: list[Any]) -> Any:
        if any(job.name == name for job in self._queued):
            self._run_queued()
        file = self._scratch / name / _RESULT_FILE
        if not file.exists():
            return function()
        with file.open("rb") as stream:
            file.unlink()
            return _Unpickler(stream, folders, anchors).load()

    def _run_queued(self) -> None:
        jobs = self._queued
        self._queued = []
        try:
            problems = [problem for _, problem in run_folder_jobs(jobs, self._scratch, None, print_notice, here=False)]
        except InputError as error:
            problems = [str(error)]
        if (problem := next(filter(None, problems), None)) and not self._has_warned:
            self._has_warned = True
            print_notice(f"warning: this process does part of the retiming or the report itself: {problem}")


def _read_files(folder: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the relative path and contents of each file that a simulation may read, which excludes traces."""
    for path in folder.rglob("*"):
        if path.suffix in _SENT_SUFFIXES and path.name != "trace.json" and path.is_file():
            yield path.relative_to(folder).as_posix(), path.read_bytes()


@cache
def _get_versions() -> dict[str, str]:
    return {name: metadata.version(name) for name in _LIBRARIES}


@dataclass(frozen=True)
class _Call:
    """A pickled function and its anchors, the driver's folders with their files, and the driver's library versions."""

    pickled: bytes
    folders: list[str]
    files: list[dict[str, bytes]]
    versions: Mapping[str, str]

    def fill(self, out: Path) -> str:
        """Write the function's result to ``out``, and return why this node cannot, or else an empty string."""
        for name, version in _get_versions().items():
            if version != self.versions[name]:
                return f"{format_node_name()} has {name} {version} instead of {self.versions[name]}"
        with locked_tempdir() as scratch, block_scenario_imports(), disable_full_gc():
            # The copies keep their names and their order.
            copies = [scratch / f"{index:06}" / Path(folder).name for index, folder in enumerate(self.folders)]
            for copy, files in zip(copies, self.files, strict=True):
                for piece in files.items():
                    write_chunk(piece, copy, again=False)
            receiver = _Unpickler(BytesIO(self.pickled), copies)
            function = receiver.load()
            anchors = receiver.load()
            try:
                result = function()
            except SimdistError:  # without a result, the driver repeats the call and gets the error with its own paths
                return ""
            stream = BytesIO()
            _Pickler(stream, copies, anchors, dict(zip(map(str, copies), self.folders, strict=True))).dump(result)
            out.mkdir()
            (out / _RESULT_FILE).write_bytes(stream.getvalue())
        return ""


class _Pickler(_CloudPickler):  # type: ignore[misc] # its base has no types
    """A pickler that writes the ``anchors``, and paths below the ``folders``, as indices into those lists.

    Args:
        renamed: replacements for the folders' names within strings, such as notes.

    Attributes:
        by_identity: the written dataclasses that compare by identity, such as runs, by ID. Copies would not equal them.
    """

    def __init__(
        self, stream: IO[bytes], folders: list[Path], anchors: Collection[Any] = (), renamed: Mapping[str, str] = {}
    ) -> None:
        super().__init__(stream)
        self.by_identity: dict[int, Any] = {}
        self._folders = {folder: index for index, folder in enumerate(folders)}
        self._anchors = {id(anchor): index for index, anchor in enumerate(anchors)}
        self._renamed = renamed

    def persistent_id(self, value: Any) -> tuple[Any, ...] | None:
        kind: Any = type(value)
        if kind is str:
            text = value
            for old, new in self._renamed.items() if "/" in value else ():
                text = text.replace(old, new)
            return None if text == value else ("text", text)
        if id(value) in self._anchors:
            return "anchor", self._anchors[id(value)]
        if isinstance(value, Path):
            folder = next((folder for folder in (value, *value.parents) if folder in self._folders), None)
            return None if folder is None else ("path", self._folders[folder], str(value.relative_to(folder)))
        if kind.__eq__ is object.__eq__ and is_dataclass(kind):
            self.by_identity[id(value)] = value
        return None


class _Unpickler(pickle.Unpickler):
    """The reader of a :class:`_Pickler`'s output, with this process's folders and anchors."""

    def __init__(self, stream: IO[bytes], folders: list[Path], anchors: list[Any] | None = None) -> None:
        super().__init__(stream)
        self._folders = folders
        self._anchors = anchors or []

    def persistent_load(self, key: tuple[Any, ...]) -> Any:
        if key[0] == "path":
            return self._folders[key[1]] / key[2]
        return self._anchors[key[1]] if key[0] == "anchor" else key[1]
