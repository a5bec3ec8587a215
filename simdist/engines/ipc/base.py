"""The interface for exchanging tensors between processes that host workers, and a single-process no-op version."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from simdist.engines.ipc.desync_check import WaveHeader


@dataclass(frozen=True)
class TensorSpec:
    """The shape, dtype and device of a tensor expected from another process, which the receiver knows in advance."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device

    @classmethod
    def of(cls, x: Tensor) -> TensorSpec:
        return cls(tuple(x.shape), x.dtype, x.device)

    @property
    def nbytes(self) -> int:
        return torch.Size(self.shape).numel() * self.dtype.itemsize


class Exchange(ABC):
    """A transport for tensors between a synchronous run's processes, each hosting a *block* (range) of workers.

    Attributes:
        blocks: The worker range of every block, contiguous and in order.
        me: Index of this block.
        machines: The machine of every block; empty if that is unknown.
    """

    blocks: Sequence[range]
    me: int
    machines: Sequence[str] = ()

    @abstractmethod
    def swap(
        self, outgoing: Mapping[int, Sequence[Tensor]], incoming: Mapping[int, Sequence[TensorSpec]], topic: WaveHeader
    ) -> dict[int, list[Tensor]]:
        """Send ``outgoing[b]`` to each process b and return the tensors it sends, described by ``incoming[b]``.

        Raises:
            ProgramError: If another process sends a different ``topic``, the header that identifies its step and
                collectives.
        """

    @abstractmethod
    def barrier(self, topic: WaveHeader) -> None:
        """Wait until all other processes reach this barrier.

        Raises:
            ProgramError: If another process is at a different step or collective than ``topic`` names.
        """


class SingleBlockExchange(Exchange):
    """The no-op transport for a single process that hosts all workers."""

    def __init__(self, workers: int) -> None:
        self.blocks = [range(workers)]
        self.me = 0

    def swap(
        self, outgoing: Mapping[int, Sequence[Tensor]], incoming: Mapping[int, Sequence[TensorSpec]], topic: WaveHeader
    ) -> dict[int, list[Tensor]]:
        assert not outgoing, "a single block has no peer to send to"
        assert not incoming, "a single block has no peer to receive from"
        return {}

    def barrier(self, topic: WaveHeader) -> None:
        """Return immediately, since there are no other processes."""
