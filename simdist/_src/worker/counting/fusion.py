"""The memory traffic and launches of elementwise operators, as if a compiler had fused them.

A result that only feeds other elementwise operators stays in registers. It is *stored* if it leaves the method, in a
message or as an output. Its kernel then reads the stored tensors that it was computed from. All results of one *stage*
share a kernel, and a new stage begins after a message, a read of values, or a reduction whose result many thread
blocks need.

The elementwise operators before and after a matmul or factorization are fused with it, so they add no traffic for its
operands and results.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef

from simdist._src.worker.counting.operator_work import THREAD_BLOCK_ELEMENTS


class _Read(NamedTuple):
    """A part of a stored tensor, which has ``limit`` bytes in all."""

    storage: StorageWeakRef
    offset: int
    nbytes: int
    limit: int
    numel: int


class _Value(NamedTuple):
    """The contents of a storage.

    Attributes:
        reads: what computing it reads; None if it is stored.
        is_written: whether some kernel is already charged for writing it.
        is_coded: whether it is a codec's payload or output, or computed from nothing else.
    """

    stage: int = 0
    reads: frozenset[_Read] | None = None
    is_written: bool = True
    is_coded: bool = False


class FusedKernels:
    """The data flow among the tensors that depend on a method's inputs. Other tensors are constants, and free.

    Attributes:
        written_bytes: the bytes that all kernels write.
    """

    def __init__(self) -> None:
        self._values: dict[StorageWeakRef, _Value] = {}
        self._reads: dict[int, set[_Read]] = defaultdict(set)
        self._first_stage = 0
        self.written_bytes = 0

    @property
    def kernels(self) -> int:
        return len(self._reads)

    @property
    def read_bytes(self) -> int:
        """The bytes that all kernels read. Overlapping parts of a tensor add up to at most the whole."""
        totals: Counter[tuple[int, StorageWeakRef, int]] = Counter()
        for stage, reads in self._reads.items():
            for read in reads:
                totals[stage, read.storage, read.limit] += read.nbytes
        return sum(min(nbytes, limit) for (_, _, limit), nbytes in totals.items())

    def select_tracked(self, tensors: Iterable[Tensor]) -> list[Tensor]:
        """Return the tensors that depend on an input."""
        return [x for x in tensors if _identify(x) in self._values]

    def are_coded(self, tensors: Sequence[Tensor]) -> bool:
        """Return whether the tracked ``tensors`` all come from codecs alone."""
        return bool(tensors) and all(self._values[_identify(x)].is_coded for x in tensors)

    def add_inputs(self, tensors: Iterable[Tensor], after: Sequence[Tensor] = (), is_coded: bool = False) -> None:
        """Track tensors that are in memory, from the stage after those of the tracked tensors ``after`` on."""
        stage = max((self._values[_identify(x)].stage + 1 for x in after), default=0)
        self._values |= {_identify(x): _Value(stage, is_coded=is_coded) for x in tensors}

    def add_elementwise(self, operands: Sequence[Tensor], results: Sequence[Tensor], limit: int | None = None) -> None:
        """Track the results of an operator that is fused. It reads at most ``limit`` bytes of each operand."""
        is_coded = self.are_coded(operands)
        size = max((x.numel() for x in results), default=0)
        for x in operands:
            value, numel = self._values[_identify(x)], count_distinct(x)
            if value.reads and size > numel and any(read.numel > THREAD_BLOCK_ELEMENTS * numel for read in value.reads):
                self.store([x])
                self._values[_identify(x)] = _Value(value.stage + 1)
        stage = max([self._first_stage, *(self._values[_identify(x)].stage for x in operands)])
        reads: frozenset[_Read] = frozenset()
        for x in operands:
            key, numel = _identify(x), count_distinct(x)
            value = self._values[key]
            # The result of an earlier stage is computed again, unless writing and reading it moves less.
            if value.stage < stage and 2 * x.untyped_storage().nbytes() < sum(
                read.nbytes for read in value.reads or ()
            ):
                self.store([x])
                value = self._values[key]
            if value.reads is None:
                nbytes = min(numel * x.element_size(), limit or x.nbytes)
                reads |= {_Read(key, int(x.storage_offset()), nbytes, x.untyped_storage().nbytes(), numel)}
            else:
                reads |= value.reads
        # A decoder sums its messages as it goes, and is charged for writing the result.
        result = _Value(stage, is_coded=True) if is_coded else _Value(stage, reads, is_written=False)
        self._values |= {_identify(x): result for x in results}

    def add_kernel(self, operands: Sequence[Tensor], results: Sequence[Tensor]) -> None:
        """Track the results of a matmul or factorization, whose own work includes its memory traffic."""
        for x in operands:
            if (value := self._values[_identify(x)]).reads:
                self._reads[value.stage] |= value.reads
                self._values[_identify(x)] = value._replace(reads=frozenset())
        stage = max((self._values[_identify(x)].stage for x in operands), default=0)
        self._values |= {_identify(x): _Value(stage, frozenset()) for x in results}

    def synchronize(self, operands: Sequence[Tensor], results: Sequence[Tensor]) -> None:
        """Track an operator that the host waits for, so that no later one is fused with an earlier one."""
        self.store(operands)
        self.add_inputs(results, after=operands)
        self._first_stage = 1 + max(self._first_stage, *(self._values[_identify(x)].stage for x in operands))

    def store(self, tensors: Iterable[Tensor]) -> None:
        """Charge the kernels that compute ``tensors`` and write them to memory."""
        for x in self.select_tracked(tensors):
            if not (value := self._values[_identify(x)]).is_written:
                self._reads[value.stage] |= value.reads or frozenset()
                self.written_bytes += x.untyped_storage().nbytes() if x.ndim else 0
                self._values[_identify(x)] = _Value(value.stage)


def _identify(x: Tensor) -> StorageWeakRef:
    return StorageWeakRef(x.untyped_storage())


def count_distinct(x: Tensor) -> int:
    """Return the number of elements of ``x`` without the copies that ``expand`` has added."""
    return math.prod(size for size, stride in zip(x.shape, x.stride(), strict=True) if stride or not size)
