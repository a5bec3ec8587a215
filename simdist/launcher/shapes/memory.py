"""The device memory that a rank's tensors would take."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from simdist.launcher.placement import Place, get_mark, is_on_gpu, list_storages
from simdist.launcher.protocol import DeviceMemory
from simdist.launcher.rank.recorder import Lane, Recorder
from simdist.launcher.shapes.placeholders import get_storage_value

_BLOCK, _SIZE = "_simdist_block", "_simdist_size"


class _Block:
    """The bytes of one storage. It is an attribute of the storage, and so is freed with it."""

    def __init__(self, meter: MemoryMeter) -> None:
        self._meter, self._pool, self._size = meter, meter.pool, 0

    def resize(self, size: int) -> None:
        self._meter.add(self._pool, -self._size)
        self._pool, self._size = self._meter.pool, size
        self._meter.add(self._pool, size)

    def __del__(self) -> None:
        self._meter.add(self._pool, -self._size)


class MemoryMeter:
    """Follows the storages on the device. As in CUDA's caching allocator, each stream has a pool of its own."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder, self._total, self._peak = recorder, 0, 0
        self._pools, self._pool_peaks = Counter[Lane | None](), Counter[Lane | None]()

    @property
    def pool(self) -> Lane | None:
        """The pool from which the script allocates at this moment."""
        return self._recorder.current if self._recorder.current.kind == "device" else None

    @property
    def peak(self) -> DeviceMemory:
        """The peak since :meth:`reset_peak`."""
        return DeviceMemory(self._peak, sum(self._pool_peaks.values()))

    def reset_peak(self) -> None:
        """Forget all earlier moments."""
        self._peak, self._pool_peaks = self._total, self._pools.copy()

    def add(self, pool: Lane | None, size: int) -> None:
        """Allocate ``size`` bytes, or free them if it is negative."""
        self._total += size
        self._pools[pool] += size
        if size > 0:
            self._peak = max(self._peak, self._total)
            self._pool_peaks[pool] = max(self._pool_peaks[pool], self._pools[pool])

    def count(self, tensors: Iterable[Tensor]) -> None:
        """Count the storages of ``tensors`` until they are freed, unless they are pinned."""
        for x in tensors:
            if get_mark(x.untyped_storage()) is not Place.PINNED:
                self._attach(x.untyped_storage())

    def count_on_gpu(self, tensors: Iterable[Tensor]) -> None:
        """Count the storages of those ``tensors`` that would be on the GPU, until they are freed."""
        for storage in list_storages(x for x in tensors if not x.is_meta):
            if is_on_gpu(storage):
                self._attach(storage)
            else:
                vars(storage).pop(_BLOCK, None)  # it may have been undecided

    def _attach(self, storage: torch.UntypedStorage) -> None:
        if not hasattr(storage, _BLOCK):
            block = _Block(self)
            block.resize(storage.nbytes())
            setattr(storage, _BLOCK, block)


def is_counted(x: Tensor) -> bool:
    """Return whether ``x`` is known to be on the device."""
    return hasattr(x.untyped_storage(), _BLOCK)


def watch_resizing() -> None:
    """Follow ``storage.resize_``, with which FSDP frees parameters. A mapped storage only pretends to shrink."""
    kind: Any = torch.UntypedStorage
    resize, get_capacity = kind.resize_, kind.nbytes

    def resize_and_count(storage: Any, size: int) -> Any:
        if not storage.resizable() and get_storage_value(storage) is not None and size <= get_capacity(storage):
            setattr(storage, _SIZE, size)
        else:
            resize(storage, size)
        if (block := getattr(storage, _BLOCK, None)) is not None:
            block.resize(size)
        return storage

    kind.resize_ = resize_and_count
    kind.nbytes = kind.size = lambda storage: getattr(storage, _SIZE, get_capacity(storage))
