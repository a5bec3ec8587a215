"""An object that lives in an actor on a cluster's node, because the driver's machine may be too small for it."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr
from io import StringIO
from pathlib import Path
from typing import Any, TypeVar

from simdist._src.base.errors import WorkersLost
from simdist._src.base.machine.tempdirs import locked_tempdir
from simdist._src.engines.ray.actors import Actor, ActorGroup, return_failures
from simdist._src.engines.ray.file_transfer import FileChunk, iter_folder_chunks, write_chunk
from simdist._src.engines.ray.placement import UnreservedPlacement
from simdist._src.engines.ray.signal_shield import set_worker_handlers

T = TypeVar("T")


class _HoldingActor(Actor):
    """Ray actor that holds one object, and calls functions with it."""

    def __init__(self, index: int) -> None:
        set_worker_handlers()
        # Ray may hide all GPUs from an actor that reserves none, but some models cannot be built without one.
        if os.environ.get("CUDA_VISIBLE_DEVICES") == "":
            del os.environ["CUDA_VISIBLE_DEVICES"]

    @return_failures
    def create(self, make: Callable[[], Any]) -> str:
        """Create the object, and return what that has written to stderr."""
        with redirect_stderr(StringIO()) as messages:
            self._held = make()
        return messages.getvalue()

    @return_failures
    def apply(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return function(self._held, *arguments)

    @return_failures
    def write_files(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Return ``function(object, folder, *arguments)``, and keep the folder's files for :meth:`read_chunk`."""

        def write_and_read() -> Iterator[Any]:
            with locked_tempdir() as scratch:
                (scratch / "files").mkdir()
                yield function(self._held, scratch / "files", *arguments)
                yield from iter_folder_chunks(scratch / "files")

        self._outputs = write_and_read()
        return next(self._outputs)

    def read_chunk(self) -> FileChunk | None:
        return next(self._outputs, None)


class RemoteObject[S]:
    """An object in an actor that reserves no CPU, since it idles while the run's other actors work.

    The actor starts with the first call, which also connects to the cluster.

    Args:
        make: a picklable function that returns the object. It is called again after the actor was lost.
        name: what the object is, for messages.
        address, device: the cluster, and the kind of device that the actor's node must have.
        advice: what to try if the node runs out of memory.
    """

    def __init__(self, make: Callable[[], S], name: str, address: str, device: str, advice: str) -> None:
        self.make = make
        placement = UnreservedPlacement(device)
        self._group = ActorGroup([range(1)], device, address, helps=advice, placement=placement, role=name)
        self._exists = False

    def call(self, function: Callable[..., T], *arguments: Any) -> T:
        """Return ``function(object, *arguments)``. If the actor was lost, create the object once more.

        Raises:
            WorkersLost: if the new actor is lost too.
            SimdistError: any user-facing error of the function or of ``make``.
        """
        try:
            self._create_if_missing()
            return self.call_existing(function, *arguments)
        except WorkersLost:
            self._exists = False
        self._create_if_missing()
        return self.call_existing(function, *arguments)

    def _create_if_missing(self) -> None:
        if not self._exists:
            self._group.start(_HoldingActor)
            sys.stderr.write(self._group.call_one(0, "create", self.make))
            self._group.print_notices()
            self._exists = True

    def call_existing(self, function: Callable[..., T], *arguments: Any) -> T:
        """Like :meth:`call`, for a function that needs what earlier calls have left in the object."""
        result: T = self._group.call_one(0, "apply", function, *arguments)
        return result

    def fill(self, folder: Path, function: Callable[..., T], *arguments: Any) -> T:
        """Return ``function(object, a folder on the node, *arguments)``, and copy its files to ``folder``."""
        result: T = self._group.call_one(0, "write_files", function, *arguments)
        written = set()
        while (chunk := self._group.call_one(0, "read_chunk")) is not None:
            write_chunk(chunk, folder, again=chunk[0] in written)
            written.add(chunk[0])
        return result

    def close(self) -> None:
        """End the actor, and the connection if this object has made it."""
        self._group.close()


def store_object(value: Any) -> Any:
    """Put a value in Ray's object store, and return a reference that other processes can load."""
    import ray

    return ray.put(value)


def load_object(reference: Any) -> Any:
    """Return the value behind a result of :func:`store_object`."""
    import ray

    return ray.get(reference)
