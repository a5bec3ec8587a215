"""The device memory that a rank's tensors would take.

Tracking starts at the first backward pass, and omits the temporaries of ``foreach`` optimizers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from simdist._src.extras.launcher.placement import Place, get_mark, is_on_gpu, list_storages
from simdist._src.extras.launcher.protocol import CaveatKind, DeviceMemory
from simdist._src.extras.launcher.rank.recorder import Lane, Recorder
from simdist._src.extras.launcher.shapes.placeholders import get_storage_value

_BLOCK, _SIZE = "_simdist_block", "_simdist_size"
#: A fused result may depend on this many times its own bytes, which leaves room for biases and statistics of rows.
_MAX_SOURCE_RATIO = 1.1


class _Block:
    """The bytes of one storage. It is an attribute of the storage, and so is freed with it.

    Attributes:
        sources: If compiled code would not store the tensor: the blocks from which it would compute it.
    """

    def __init__(self, meter: MemoryMeter, sources: frozenset[_Block] | None = None) -> None:
        self._meter = meter
        self._pool = meter.pool
        self._caveat: CaveatKind | None = None
        self.size = 0
        self.sources = sources

    def resize(self, size: int) -> None:
        self._meter.add(self._pool, -self.size, self._caveat)
        self._pool = self._meter.pool
        self.size = size
        self._meter.add(self._pool, size, self._caveat)
        self.sources = None

    def attribute(self, caveat: CaveatKind) -> None:
        self._meter.add(self._pool, -self.size, self._caveat)
        self._caveat = caveat
        self._meter.add(self._pool, self.size, caveat)

    def __del__(self) -> None:
        self._meter.add(self._pool, -self.size, self._caveat)


class MemoryMeter:
    """Follows the storages on the device. As in CUDA's caching allocator, each stream has a pool of its own.

    Attributes:
        peak_caveats: The bytes of each kind of caveat at the peak.
    """

    def __init__(self, recorder: Recorder) -> None:
        self._recorder, self._total, self._peak = recorder, 0, 0
        self._pools, self._pool_peaks = Counter[Lane | None](), Counter[Lane | None]()
        self._script_peak = 0
        self._caveats = Counter[CaveatKind]()
        self.peak_caveats: tuple[tuple[CaveatKind, int], ...] = ()

    @property
    def pool(self) -> Lane | None:
        """The pool from which the script allocates at this moment."""
        return self._recorder.current if self._recorder.current.kind == "device" else None

    @property
    def peak(self) -> DeviceMemory:
        """The peak since :meth:`reset_peak`."""
        return DeviceMemory(self._peak, sum(self._pool_peaks.values()))

    @property
    def current(self) -> DeviceMemory:
        """The memory at this moment. What has been reserved stays so."""
        return DeviceMemory(self._total, self.peak.reserved)

    @property
    def script_peak(self) -> DeviceMemory:
        """The peak since :meth:`reset_script_peak`."""
        return DeviceMemory(self._script_peak, max(self._script_peak, self.peak.reserved))

    def reset_script_peak(self) -> None:
        """Reset the statistics that the script sees, but not the peak of the launch."""
        self._script_peak = self._total

    def reset_peak(self) -> None:
        """Forget all earlier moments."""
        self._peak, self._pool_peaks = self._total, self._pools.copy()
        self.peak_caveats = tuple(self._caveats.items())

    def add(self, pool: Lane | None, size: int, caveat: CaveatKind | None = None) -> None:
        """Allocate ``size`` bytes, or free them if it is negative."""
        self._total += size
        self._pools[pool] += size
        if caveat is not None:
            self._caveats[caveat] += size
        if size > 0:
            if self._total >= self._peak:
                self._peak = self._total
                self.peak_caveats = tuple(self._caveats.items())
            self._script_peak = max(self._script_peak, self._total)
            self._pool_peaks[pool] = max(self._pool_peaks[pool], self._pools[pool])

    def count(self, tensors: Iterable[Tensor]) -> None:
        """Count the storages of ``tensors`` until they are freed, unless they are pinned."""
        for x in tensors:
            if get_mark(x.untyped_storage()) is not Place.PINNED:
                self._attach(x.untyped_storage())

    def count_on_gpu(self, tensors: Iterable[Any]) -> None:
        """Count the storages of those ``tensors`` that would be on the GPU, until they are freed."""
        for storage in list_storages(tensors):
            if is_on_gpu(storage) and storage.device.type != "meta":
                self._attach(storage)
            else:
                vars(storage).pop(_BLOCK, None)  # it may have been undecided

    def count_fused(self, inputs: Iterable[Tensor], outputs: Iterable[Tensor]) -> None:
        """Count the results of an elementwise operator or a reduction in compiled code.

        The compiler recomputes such a result wherever it is needed, unless storing it takes less memory than keeping
        what it is computed from. It is stored once :meth:`count_on_gpu` receives it, as the operand of another kernel.
        """
        sources: set[_Block] = set()
        for storage in filter(is_on_gpu, list_storages(inputs)):
            if not hasattr(storage, _BLOCK):
                self._attach(storage)
            block = getattr(storage, _BLOCK)
            sources |= {block} if block.sources is None else block.sources
        for storage in filter(is_on_gpu, list_storages(outputs)):
            if hasattr(storage, _BLOCK) or sum(x.size for x in sources) > _MAX_SOURCE_RATIO * storage.nbytes():
                self._attach(storage)
            else:
                setattr(storage, _BLOCK, _Block(self, frozenset(sources)))

    def store_fused(self, tensors: Iterable[Any]) -> None:
        """Count those results of :meth:`count_fused` among ``tensors`` that are not stored yet."""
        for storage in list_storages(tensors):
            if hasattr(storage, _BLOCK):
                self._attach(storage)

    def _attach(self, storage: torch.UntypedStorage) -> None:
        block = getattr(storage, _BLOCK, None)
        if block is None or block.sources is not None:
            block = block or _Block(self)
            block.resize(storage.nbytes())
            setattr(storage, _BLOCK, block)


def attribute_memory(x: Tensor, caveat: CaveatKind) -> None:
    """Attribute the memory of ``x``, if it is counted, to a kind of caveat."""
    if is_counted(x):
        getattr(x.untyped_storage(), _BLOCK).attribute(caveat)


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
