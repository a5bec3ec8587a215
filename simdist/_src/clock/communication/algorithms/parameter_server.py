"""Parameter server algorithm."""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from simdist._src.clock.communication.algorithms.base import Plan, check_op, collectives
from simdist._src.clock.communication.algorithms.transfers import IntArray, Moves, Phase, chunk_offsets


@collectives.register("parameter_server")
class ParameterServer(Plan):
    """A parameter server: one rank collects all data and sends the results back.

    The server s is rank 0, or the root of a broadcast. For payload S and n ranks, where rank j's chunk has c_j bytes:

    ============== ================== ============================== ======
    operation      sent by client i   sent by the server             rounds
    ============== ================== ============================== ======
    all_reduce     S                  (n - 1) S                      2
    reduce_scatter S                  S - c_s                        2
    all_gather     c_i                (n - 2) S + c_s                2
    all_to_all     S - c_i            (n - 1) (S - c_s)              2
    broadcast      0                  (n - 1) S                      1
    ============== ================== ============================== ======

    No rank receives its own data back. The server is an ordinary rank that also contributes a payload (Li et al. 2014,
    "Scaling distributed machine learning with the parameter server", with the server on a worker's host).
    """

    name: ClassVar[str] = "parameter_server"

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        cut = chunk_offsets(payload_bytes, members)
        others = np.flatnonzero(np.arange(members) != root)
        server, zeros = np.full_like(others, root), np.zeros_like(others)
        low, high = cut[others], cut[others + 1]
        broadcast = Phase(1, lambda _: Moves(server, others, zeros, zeros + payload_bytes))
        scatter = Phase(1, lambda _: Moves(server, others, low, high))
        if op == "all_gather":
            collect = Phase(1, lambda _: Moves(others, server, low, high))
            return (collect, Phase(1, lambda _: _send_except(server, others, zeros, low, high, payload_bytes)))
        if op == "all_to_all":
            buffer = others * payload_bytes
            collect = Phase(1, lambda _: _send_except(others, server, buffer, low, high, payload_bytes))
            return (collect, Phase(1, lambda _: _relay_chunks(root, others, cut)))
        by_op = {
            "all_reduce": (broadcast.mirrored(), broadcast),
            "reduce_scatter": (broadcast.mirrored(), scatter),
            "broadcast": (broadcast,),
        }
        return by_op[op]

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        own = np.diff(chunk_offsets(payload_bytes, members))
        whole = np.full_like(own, payload_bytes)
        by_op = {
            "all_reduce": (whole, (members - 1) * payload_bytes),
            "reduce_scatter": (whole, payload_bytes - own[root]),
            "all_gather": (own, (members - 2) * payload_bytes + own[root]),
            "all_to_all": (payload_bytes - own, (members - 1) * (payload_bytes - own[root])),
            "broadcast": (0 * own, (members - 1) * payload_bytes),
        }
        sent, by_server = by_op[op]
        sent[root] = by_server if members > 1 else 0
        return tuple(sent.tolist())


def _send_except(
    source: IntArray, target: IntArray, base: IntArray, low: IntArray, high: IntArray, payload_bytes: int
) -> Moves:
    """Return transfers of each whole buffer except its bytes ``low:high``: one for the part before, one for after."""
    start, stop = np.stack([base, base + high], 1), np.stack([base + low, base + payload_bytes], 1)
    return Moves(np.repeat(source, 2), np.repeat(target, 2), start.ravel(), stop.ravel())


def _relay_chunks(server: int, others: IntArray, cut: IntArray) -> Moves:
    """Return the all-to-all transfers in which the server forwards each client its chunk from every other rank."""
    members = len(cut) - 1
    target, origin = (grid.ravel() for grid in np.meshgrid(others, np.arange(members), indexing="ij"))
    buffer = origin * cut[-1]
    relayed = Moves(np.full_like(target, server), target, buffer + cut[target], buffer + cut[target + 1])
    return relayed.where(target != origin)
