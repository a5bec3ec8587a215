"""Tensors in memory-mapped temporary files, with which a process handles more values than fit in its memory."""

from __future__ import annotations

import ctypes
import mmap
import os
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import IO, NamedTuple
from weakref import WeakKeyDictionary, WeakValueDictionary, finalize

import torch
from torch import Tensor

#: Smaller tensors stay in memory.
MIN_MAPPED_BYTES = 2**17
_RELEASE_SECONDS = 0.01
#: Its calls keep the GIL, for which each would otherwise wait again.
_libc = ctypes.PyDLL(None)
#: The storage of each mapped tensor, by its address.
_storages: WeakValueDictionary[int, torch.UntypedStorage] = WeakValueDictionary()
#: The file of each storage that was mapped under :func:`name_files_in`.
_paths: WeakKeyDictionary[torch.UntypedStorage, str] = WeakKeyDictionary()
#: The folder of :func:`name_files_in`.
_folder: ContextVar[Path | None] = ContextVar("folder", default=None)


class MappedFile(NamedTuple):
    """A reference to a mapped tensor for other processes on this machine. ``size`` is that of the file, in bytes."""

    path: str
    size: int
    dtype: torch.dtype
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int

    def map(self) -> Tensor:
        """Return the tensor, which must not be modified. Raise RuntimeError if its process has freed it."""
        data = _map_bytes(self.path, self.size, is_writable=False)
        return data.view(self.dtype).as_strided(self.shape, self.strides, self.offset).detach()


def locate_file(x: Tensor) -> MappedFile | None:
    """Return a reference to ``x`` if it was mapped under :func:`name_files_in`, and otherwise None."""
    if not is_mapped(x) or (storage := x.untyped_storage()) not in _paths:
        return None
    return MappedFile(_paths[storage], storage.nbytes(), x.dtype, tuple(x.shape), x.stride(), int(x.storage_offset()))


@contextmanager
def name_files_in(folder: Path) -> Iterator[None]:
    """Give the files of new mapped tensors names in ``folder``, each of which lasts until its tensor is freed."""
    token = _folder.set(folder)
    try:
        yield
    finally:
        _folder.reset(token)


def is_mapped(x: Tensor) -> bool:
    """Return whether ``x`` is a result of :func:`map_to_file`, or a view of one."""
    return x.layout == torch.strided and x.untyped_storage()._cdata in _storages


def map_to_file(x: Tensor) -> Tensor:
    """Return a copy of ``x`` in a file, or ``x`` if it is small, not contiguous on the CPU or already mapped.

    It also returns ``x`` if the file cannot be written.
    """
    is_dense = x.is_cpu and x.layout == torch.strided and x.is_contiguous()
    if not is_dense or x.nbytes < MIN_MAPPED_BYTES or is_mapped(x):
        return x
    data = map_written_bytes(lambda file: file.write(x.detach().flatten().view(torch.uint8).numpy().data))
    return x if data is None else data.view(x.dtype).view(x.shape).detach()


def map_written_bytes(write: Callable[[IO[bytes]], object]) -> Tensor | None:
    """Return what ``write(file)`` writes as a mapped uint8 vector, or None if no temporary file can hold it."""
    folder = _folder.get()
    try:
        if folder is not None:
            return _map_named_file(write, folder)
        # The file never has a name, so a process that is killed while it writes leaves nothing behind.
        with tempfile.TemporaryFile() as file:
            return _write_and_map(write, file, f"/dev/fd/{file.fileno()}")
    except OSError, RuntimeError:  # torch reports the errors of files as RuntimeError
        return None


def _map_named_file(write: Callable[[IO[bytes]], object], folder: Path) -> Tensor:
    with ExitStack() as removal, tempfile.NamedTemporaryFile(dir=folder, delete=False) as file:
        removal.callback(Path(file.name).unlink, missing_ok=True)
        data = _write_and_map(write, file, file.name)
        _paths[data.untyped_storage()] = file.name
        finalize(data.untyped_storage(), removal.pop_all().close)
    return data


def _write_and_map(write: Callable[[IO[bytes]], object], file: IO[bytes], path: str) -> Tensor:
    # A full disk raises here, whereas a write through the mapping would kill the process.
    write(file)
    file.flush()
    return _map_bytes(path, os.fstat(file.fileno()).st_size, is_writable=True)


def _map_bytes(path: str, size: int, is_writable: bool) -> Tensor:
    """Map a file as a uint8 vector. Unless ``is_writable``, changes never reach the file, and may be lost."""
    data = torch.from_file(path, shared=is_writable, size=size, dtype=torch.uint8, device="cpu")
    storage = data.untyped_storage()
    _storages[storage._cdata] = storage
    return data


def release_mapped_pages() -> None:
    """Return the pages of all mapped tensors to the operating system's file cache, which loses no values."""
    for reference in _storages.valuerefs():
        if (storage := reference()) is not None:
            _libc.madvise(ctypes.c_void_p(storage.data_ptr()), ctypes.c_size_t(storage.nbytes()), mmap.MADV_DONTNEED)


@contextmanager
def keep_releasing_pages() -> Iterator[None]:
    """Call :func:`release_mapped_pages` in the background, while code that is unaware of them reads the tensors."""
    has_ended = threading.Event()

    def release() -> None:
        while not has_ended.wait(_RELEASE_SECONDS):
            release_mapped_pages()

    thread = threading.Thread(target=release, daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
        release_mapped_pages()
