"""The device memory that a rank's tensors would take."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from simdist.launcher.protocol import DeviceMemory
from simdist.launcher.rank.recorder import Lane, Recorder
from simdist.launcher.shapes.placeholders import get_storage_value

#: The attribute of a storage that would be in host memory on a machine with GPUs.
_ON_HOST = "_simdist_on_host"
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
        """Count the storages of ``tensors`` until they are freed, unless the script has moved them to the host."""
        for x in tensors:
            storage = x.untyped_storage()
            if not (hasattr(storage, _BLOCK) or hasattr(storage, _ON_HOST)):
                setattr(storage, _BLOCK, block := _Block(self))
                block.resize(storage.nbytes())


def is_counted(x: Tensor) -> bool:
    """Return whether ``x`` is known to be on the device."""
    return hasattr(x.untyped_storage(), _BLOCK)


def mark_host(x: Tensor) -> Tensor:
    """Note that ``x`` is in host memory, and return it."""
    if _has_own_storage(x):
        setattr(x.untyped_storage(), _ON_HOST, True)
        vars(x.untyped_storage()).pop(_BLOCK, None)
    return x


def is_on_host(x: Tensor) -> bool:
    """Return whether the script has moved ``x`` to host memory."""
    return _has_own_storage(x) and hasattr(x.untyped_storage(), _ON_HOST)


def _has_own_storage(x: Tensor) -> bool:
    return type(x) in (Tensor, torch.nn.Parameter) and torch._C._has_storage(x)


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
