"""The device-independent work of a method's operators, and what the method's own declarations add to it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from simdist._src.base.compute_types import MatmulDtype, OpClass


class Work(NamedTuple):
    """One or more kernels of one kind.

    Attributes:
        format: dtype of the operands of matmuls and factorizations.
        matrices: the batch size of each kernel, or 0 if every matrix launches kernels of its own.
        is_batched: whether the number of launches is independent of the batch size.
    """

    flops: float = 0.0
    memory_bytes: float = 0.0
    kernels: int = 0
    kind: OpClass = "elementwise"
    format: MatmulDtype = ""
    matrices: int = 0
    is_batched: bool = True

    def scale(self, factor: float) -> Work:
        """Return the same launches with ``factor`` times the FLOPs and the memory traffic."""
        return self._replace(flops=factor * self.flops, memory_bytes=factor * self.memory_bytes)


def sum_work(parts: Sequence[Work]) -> Work:
    """Return the total amounts of ``parts`` of any kinds, as elementwise work."""
    flops = sum((part.flops for part in parts), 0.0)
    return Work(flops, sum((part.memory_bytes for part in parts), 0.0), sum(part.kernels for part in parts))


def merge_work(parts: Iterable[Work]) -> list[Work]:
    """Sum the parts that differ only in their amounts."""
    totals: dict[tuple[object, ...], Work] = {}
    for part in parts:
        known = totals.get(part[3:], Work())
        totals[part[3:]] = part._replace(
            flops=known.flops + part.flops,
            memory_bytes=known.memory_bytes + part.memory_bytes,
            kernels=known.kernels + part.kernels,
        )
    return list(totals.values())


def find_excess(declared: Sequence[Work], counted: Sequence[Work]) -> list[Work]:
    """Return the share of ``declared`` by which its total FLOPs, memory traffic and launches exceed ``counted``.

    A declaration may describe operators that were counted too, and often gives them another kind.

    >>> find_excess([Work(8.0, 2.0), Work(4.0, 2.0)], [Work(9.0, 5.0)])[0][:2]
    (2.0, 0.0)
    """
    amounts = zip(sum_work(declared)[:3], sum_work(counted)[:3], strict=True)
    flops, memory, kernels = (max(0.0, 1 - found / given) if given else 0.0 for given, found in amounts)
    excess = (
        part._replace(
            flops=flops * part.flops, memory_bytes=memory * part.memory_bytes, kernels=round(kernels * part.kernels)
        )
        for part in declared
    )
    return [part for part in excess if part.flops or part.memory_bytes or part.kernels]
