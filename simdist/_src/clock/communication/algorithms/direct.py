"""Collective algorithm in which every rank sends directly to all destinations at once."""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from simdist._src.clock.communication.algorithms.base import Plan, check_op, collectives
from simdist._src.clock.communication.algorithms.transfers import Moves, Phase, chunk_offsets


@collectives.register("direct")
class Direct(Plan):
    """Direct sends to all destinations in one round (two for all-reduce); latency-optimal for small payloads.

    For payload S and n ranks, where rank i's chunk has c_i bytes (S/n if n divides S):

    ============== ============================== ======
    operation      bytes sent by rank i           rounds
    ============== ============================== ======
    reduce_scatter S - c_i                        1
    all_gather     (n - 1) c_i                    1
    all_reduce     S - c_i + (n - 1) c_i          2
    all_to_all     S - c_i                        1
    broadcast      (n - 1) S by the root          1
    ============== ============================== ======
    """

    name: ClassVar[str] = "direct"

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        if op == "broadcast":
            others = np.flatnonzero(np.arange(members) != root)
            zeros = np.zeros_like(others)
            return (Phase(1, lambda _: Moves(zeros + root, others, zeros, zeros + payload_bytes)),)
        cut = chunk_offsets(payload_bytes, members)

        def exchange(step: int) -> Moves:
            source, target = np.nonzero(~np.eye(members, dtype=bool))
            buffer = source * payload_bytes
            return Moves(source, target, buffer + cut[target], buffer + cut[target + 1])

        if op == "all_to_all":
            return (Phase(1, exchange, exchange=np.diff(cut)),)
        source, target = np.nonzero(~np.eye(members, dtype=bool))
        scatter = Phase(
            1, lambda _: Moves(source, target, cut[target], cut[target + 1], adds=True), exchange=np.diff(cut)
        )
        gather = Phase(1, lambda _: Moves(source, target, cut[source], cut[source + 1]))
        return {"reduce_scatter": (scatter,), "all_gather": (gather,), "all_reduce": (scatter, gather)}[op]

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        if op == "broadcast":
            return tuple((members - 1) * payload_bytes if i == root else 0 for i in range(members))
        size = np.diff(chunk_offsets(payload_bytes, members))
        scatter, gather = payload_bytes - size, (members - 1) * size
        by_op = {"all_gather": gather, "all_reduce": scatter + gather}
        return tuple(by_op.get(op, scatter).tolist())
