"""Items of a recorded step, and parts of them: tasks may carry a reduction, or run a pass, in several goes."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple, TypeAlias

from simdist.communication.descriptors import CollectiveOp, ComputeOp
from simdist.timing.event.types import Op

#: (wave, item) in a recorded step
Place: TypeAlias = "tuple[int, int]"


class Item(NamedTuple):
    """What a task does of one item of a step: all of it, or a part.

    Attributes:
        op: the part as an operation of its own.
        share: of the recorded operation's seconds, where it is computed.
    """

    place: Place
    op: Op
    share: float = 1.0

    def computed(self, start: float, stop: float) -> Item:
        """Return the part of something computed from one share of it, 0 to 1, to another."""
        assert isinstance(self.op, ComputeOp)
        share = stop - start
        if share == 1:
            return self
        op = replace(self.op, flops=share * self.op.flops, memory_bytes=share * self.op.memory_bytes)
        return self._replace(op=op, share=share)

    def carrying(self, start: int, stop: int, count: int) -> Item:
        """Return the part of a collective that carries the numbers ``start`` to ``stop`` of its ``count``.

        Parts that meet add up to it: bytes exactly, and what is encoded and decoded. Each launches its own kernels.
        """
        assert isinstance(self.op, CollectiveOp)
        if (start, stop) == (0, count):
            return self

        def between(size: int) -> int:
            return size * stop // count - size * start // count

        def coding(op: ComputeOp | None) -> ComputeOp | None:
            if op is None:
                return None
            share = (stop - start) / count
            return replace(
                op, flops=share * op.flops, memory_bytes=share * op.memory_bytes, numbers=between(op.numbers)
            )

        size = between(self.op.payload_bytes)
        return self._replace(
            op=replace(self.op, payload_bytes=size, encode=coding(self.op.encode), decode=coding(self.op.decode))
        )
