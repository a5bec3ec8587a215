"""Transfer of worker states between Ray actors and a checkpoint's folder, of which the driver holds one chunk at most.

An actor that sees the folder, or the URL that it is uploaded to, writes and reads its tensors itself. The files of any
other pass through the driver.
"""

from __future__ import annotations

import errno
import os
from collections import ChainMap, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import zip_longest
from pathlib import Path
from typing import Any

from simdist._src.base.errors import RunError
from simdist._src.base.files.block_files import StoredBlock, split_block, write_new_file
from simdist._src.base.files.remote_parts import RemoteFolder, RemoteParts, find_remote_folder
from simdist._src.engines.archive_outline import ArchiveOutline
from simdist._src.engines.checkpoint_state import SerializedBlock, WorkerSelector
from simdist._src.engines.ray.actors import Actor, ActorGroup, WorkerFailure
from simdist._src.engines.ray.file_transfer import CHUNK_BYTES, iter_file_chunks
from simdist._src.engines.ray.gpu_selection import select_assigned_gpu
from simdist._src.engines.ray.shared_folder import is_shared, mark_folder
from simdist._src.engines.ray.signal_shield import set_worker_handlers
from simdist._src.worker.program.mapped_tensors import keep_releasing_pages


class CheckpointActor(Actor):
    """Base class for actors whose ``save`` returns an archive of their workers, and whose ``restore`` takes some."""

    save: Callable[..., bytes | WorkerFailure]
    restore: Callable[..., Any]

    def __init__(self) -> None:
        set_worker_handlers()
        select_assigned_gpu()
        self._unwritten: dict[str, memoryview] = {}
        self._received: dict[str, bytearray] = {}
        #: Whether this process reaches the run's URL. It tries once, because a failure can take minutes.
        self._has_url: bool | None = None

    def serialize(self, *arguments: Any) -> bytes | memoryview | WorkerFailure:
        """Return the archive of ``save(*arguments)`` for use in this process."""
        return self.save(*arguments)

    @keep_releasing_pages()
    def write_block(self, marker: Path, number: int, *arguments: Any) -> StoredBlock | WorkerFailure | OSError:
        """Store ``save(*arguments)`` in the marked folder, or keep its files for :meth:`read_chunk`."""
        archive = self.serialize(*arguments)
        if isinstance(archive, WorkerFailure):
            return archive
        block, contents = split_block(marker.parent, number, archive)
        if not is_shared(marker):
            self._unwritten = contents
            return block
        try:
            for name, data in contents.items():
                write_new_file(marker.parent / name, [data])
        except OSError as error:  # The driver reports it like one of its own.
            return error
        return block

    def upload_parts(self, remote: RemoteFolder, names: Sequence[str]) -> bool:
        """Store parts that :meth:`write_block` could not write in ``remote``, and return whether that succeeded."""
        if self._reaches(remote):
            try:
                remote.write({name: self._unwritten[name] for name in names})
            except RunError:
                self._has_url = False
        return self._reaches(remote)

    def _reaches(self, remote: RemoteFolder) -> bool:
        if remote.token is None:
            return False
        if self._has_url is None:
            self._has_url = remote.is_reachable()
        return self._has_url

    def read_chunk(self, name: str, offset: int) -> bytes:
        """Return a chunk of a file that :meth:`write_block` could not write."""
        return bytes(self._unwritten[name][offset : offset + CHUNK_BYTES])

    def drop_unwritten(self) -> None:
        """Release the files that :meth:`write_block` kept."""
        self._unwritten = {}

    def list_missing(self, needed: Sequence[tuple[StoredBlock, Collection[str]]], marker: Path) -> list[Path]:
        """Return those of the named files of each block that this node can read neither at the URL nor on its disk.

        Args:
            marker: marks the driver's folder, whose files the driver has verified.
        """
        missing = set()
        for block, names in needed:
            at_url = isinstance(block.contents, RemoteParts) and self._reaches(block.contents.folder)
            for name in names:
                if name in block.contents:
                    is_readable = at_url
                else:
                    is_readable = os.path.exists(marker) and os.access(block.folder / name, os.R_OK)
                if not is_readable:
                    missing.add(block.folder / name)
        return sorted(missing)

    def append_chunk(self, name: str, data: bytes) -> None:
        """Keep the next chunk of a missing file for :meth:`restore_blocks`."""
        self._received.setdefault(name, bytearray()).extend(data)

    def restore_blocks(self, blocks: Sequence[Any], *arguments: Any) -> Any:
        """Call ``restore(archives, *arguments)``, given stored blocks or references to archives in the object store."""
        import ray

        received = self._received
        self._received = {}

        def add_received(block: StoredBlock) -> StoredBlock:
            # Merging the mappings would download all parts at once. ChainMap's type asks for mutable ones.
            sources: list[Any] = [received, block.contents]
            return replace(block, contents=ChainMap(*sources))

        archives = [add_received(block) if isinstance(block, StoredBlock) else ray.get(block) for block in blocks]
        return self.restore(archives, *arguments)


def write_states(
    group: ActorGroup, folder: Path, list_arguments: Callable[[range], Sequence[Any]] = lambda workers: ()
) -> list[tuple[range, StoredBlock]]:
    """Store every actor's workers in ``folder``.

    Args:
        list_arguments: returns the arguments of ``save`` for the actor that has the given workers.

    Raises:
        OSError: if a file cannot be written.
    """
    by_machine = defaultdict(list)
    for actor, (_, address) in enumerate(group.call("node")):
        by_machine[address].append(actor)
    blocks: dict[int, StoredBlock] = {}
    remote = find_remote_folder(folder)
    uploaded: set[str] = set()
    with mark_folder(folder) as marker:
        # An archive is a copy of an actor's state, so a machine makes one at a time.
        for turn in zip_longest(*by_machine.values()):
            actors = [actor for actor in turn if actor is not None]
            calls = [group.submit_one(i, "write_block", marker, i, *list_arguments(group.blocks[i])) for i in actors]
            for actor, result in zip(actors, group.wait_for(calls, actors), strict=True):
                if isinstance(result, OSError):
                    raise result
                blocks[actor] = result
            if remote is not None and remote.accepts_parts:
                uploaded |= _upload_parts(group, {actor: blocks[actor] for actor in actors}, remote, uploaded)
            for actor in actors:
                _fetch_unwritten(group, actor, blocks[actor], uploaded)
    return [(workers, blocks[actor]) for actor, workers in enumerate(group.blocks)]


def _upload_parts(
    group: ActorGroup, blocks: Mapping[int, StoredBlock], remote: RemoteFolder, uploaded: Collection[str]
) -> set[str]:
    """Divide the unwritten parts evenly among the actors that hold them, and return those that they have uploaded."""
    holders = defaultdict(list)
    for actor, block in blocks.items():
        for _, name in block.parts:
            if name not in uploaded and not (block.folder / name).exists():
                holders[name].append(actor)
    shares: dict[int, list[str]] = defaultdict(list)
    for name, actors in holders.items():
        shares[min(actors, key=lambda actor: len(shares.get(actor, ())))].append(name)
    calls = [group.submit_one(actor, "upload_parts", remote, names) for actor, names in shares.items()]
    results = zip(shares.values(), group.wait_for(calls, list(shares)), strict=True)
    return {name for names, succeeded in results if succeeded for name in names}


def _fetch_unwritten(group: ActorGroup, actor: int, block: StoredBlock, uploaded: Collection[str]) -> None:
    def iter_chunks(name: str, size: int) -> Iterator[bytes]:
        for offset in range(0, size, CHUNK_BYTES):
            yield group.call_one(actor, "read_chunk", name, offset)

    for name, (size, _) in block.files.items():
        if name in uploaded:
            continue
        path = block.folder / name
        write_new_file(path, iter_chunks(name, size))
        if path.stat().st_size != size:
            raise OSError(errno.EIO, f"Ray actor {actor} wrote {size} bytes, of which the driver sees fewer", str(path))
    group.call_one(actor, "drop_unwritten")


def restore_states(
    group: ActorGroup, parts: Sequence[SerializedBlock], select: WorkerSelector, *arguments: Any
) -> list[Any]:
    """Give each actor the ``parts`` that contain its workers, and return the results of its ``restore``.

    Args:
        select: the function with which ``restore`` selects what to read of an archive.
    """
    import ray

    sources: list[list[Any]] = [[] for _ in group.blocks]
    files: list[list[tuple[StoredBlock, set[str]]]] = [[] for _ in group.blocks]
    for saved, data in parts:
        source: Any
        if isinstance(data, StoredBlock):
            source = replace(data, folder=data.folder.absolute())
        else:  # converted states are in the driver's memory, or in the object store if a node has converted them
            source = data if isinstance(data, ray.ObjectRef) else ray.put(data)
        outline = ArchiveOutline(source) if isinstance(source, StoredBlock) and source.parts else None
        for actor, workers in enumerate(group.blocks):
            if workers.start < saved.stop and saved.start < workers.stop:
                sources[actor].append(source)
                if isinstance(source, StoredBlock):
                    large = () if outline is None else outline.list_parts(select(outline.plain, workers))
                    files[actor].append((source, {source.name, *large}))
    _relay_missing(group, files)
    return group.wait_for(
        [group.submit_one(i, "restore_blocks", actor_sources, *arguments) for i, actor_sources in enumerate(sources)]
    )


def _relay_missing(group: ActorGroup, files: Sequence[Sequence[tuple[StoredBlock, Collection[str]]]]) -> None:
    """Send each actor those of its ``files`` that it cannot read itself."""
    import ray

    owners = {block.folder / name: block for file in files for block, names in file for name in names}
    if not owners:
        return
    with mark_folder(next(iter(owners)).parent) as marker:
        answers = group.wait_for(
            [group.submit_one(i, "list_missing", actor_files, marker) for i, actor_files in enumerate(files)]
        )
    lacking = defaultdict(list)
    for actor, paths in enumerate(answers):
        for path in paths:
            lacking[path].append(actor)
    for path, actors in lacking.items():
        for name, chunk in _iter_chunks(owners[path], path.name):
            reference = ray.put(chunk)
            group.wait_for([group.submit_one(actor, "append_chunk", name, reference) for actor in actors], actors)


def _iter_chunks(block: StoredBlock, name: str) -> Iterator[tuple[str, bytes]]:
    if name not in block.contents:
        yield from iter_file_chunks(block.folder / name, name)
        return
    data = block.contents[name]
    for offset in range(0, len(data), CHUNK_BYTES):
        yield name, bytes(data[offset : offset + CHUNK_BYTES])
