"""The interface for sending tensors between the OS processes that host simulated workers."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from simdist._src.engines.ipc.desync_check import WaveHeader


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
    """Base class for transports that send tensors between the OS processes that host a run's simulated workers.

    Attributes:
        blocks: The range of workers that each process hosts, contiguous and in order.
        me: Index of this process in ``blocks``.
        machines: The machine of each process; empty if that is unknown.
    """

    blocks: Sequence[range]
    me: int
    machines: Sequence[str] = ()

    @abstractmethod
    def swap(
        self, outgoing: Mapping[int, Sequence[Tensor]], incoming: Mapping[int, Sequence[TensorSpec]], topic: WaveHeader
    ) -> dict[int, list[Tensor]]:
        """Send ``outgoing[p]`` to each process p; return ``{p: received tensors}``, with the shapes ``incoming[p]``.

        ``topic`` names the current step and collectives. Raises ProgramError if a peer passes a different one.
        """

    @abstractmethod
    def barrier(self, topic: WaveHeader) -> None:
        """Wait for all other processes. Raise ProgramError if one is not at the point of training named ``topic``."""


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
