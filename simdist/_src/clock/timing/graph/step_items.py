"""Operations of a training step, which can be split into parts, such as a collective across DDP buckets."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple, TypeAlias, cast

from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, join_groups
from simdist._src.clock.timing.event.types import Op

#: Position in a recorded step: (wave index, item index).
StepPosition: TypeAlias = "tuple[int, int]"


class StepItem(NamedTuple):
    """An operation of a training step, or a part of one, such as a collective's share of a DDP bucket.

    Attributes:
        op: description of the operation, with sizes scaled to the part.
        share: for a compute operation, the part's fraction of the whole operation's duration.
    """

    place: StepPosition
    op: Op
    share: float = 1.0

    def slice_compute(self, start: float, stop: float) -> StepItem:
        """Return the part of a compute operation between the fractions ``start`` and ``stop``, both in [0, 1]."""
        assert isinstance(self.op, ComputeOp)
        share = stop - start
        if share == 1:
            return self
        op = replace(self.op, flops=share * self.op.flops, memory_bytes=share * self.op.memory_bytes)
        return self._replace(op=op, share=share)

    def slice_payload(self, start: int, stop: int, count: int) -> StepItem:
        """Return the part of a collective that carries elements ``start`` to ``stop`` out of ``count``.

        Adjacent parts add up to the whole operation, both in payload bytes (exactly) and in encoding and decoding work.
        Each part launches its own kernels.
        """
        assert isinstance(self.op, CollectiveOp)
        if (start, stop) == (0, count):
            return self
        if self.op.by_group:
            parts = [self._replace(op=op).slice_payload(start, stop, count).op for op in self.op.by_group]
            return self._replace(op=join_groups(cast("list[CollectiveOp]", parts)))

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
