"""Recursive doubling algorithm for small, latency-bound payloads."""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from simdist._src.clock.communication.algorithms.base import Plan, check_op, collectives
from simdist._src.clock.communication.algorithms.bruck import Bruck
from simdist._src.clock.communication.algorithms.halving_doubling import HalvingDoubling
from simdist._src.clock.communication.algorithms.hypercube import Folding
from simdist._src.clock.communication.algorithms.transfers import IntArray, Moves, Phase


@collectives.register("recursive_doubling")
class RecursiveDoubling(Plan):
    """Recursive doubling: ranks at distance 1, 2, 4, ... exchange full payloads, in log2 n all-reduce rounds.

    Of the n ranks, only a *core* of m takes part, where m is the largest power of two up to n. Each other rank is
    *folded* into a partner: it sends the partner its payload and gets the result back, in two extra rounds. For payload
    S:

    ============== ============================================================= =====================
    operation      bytes sent                                                    rounds
    ============== ============================================================= =====================
    all_reduce     S log2 m per core rank, plus S by both ranks of a folded pair log2 m (+ 2)
    all_gather     as in ``halving_doubling`` if n is a power of two, else as    ceil(log2 n)
                   in ``bruck`` (MPICH's choice)
    others         as in ``halving_doubling``
    ============== ============================================================= =====================

    Source: MPICH, src/mpi/coll/allreduce/allreduce_intra_recursive_doubling.c.
    """

    name: ClassVar[str] = "recursive_doubling"

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        check_op(op)
        if op != "all_reduce":
            return _fallback_algorithm(op, members).phases(op, payload_bytes, members, root)
        folding = Folding.for_group_size(members)
        exchange = _exchange(folding.core, payload_bytes)
        return (*folding.fold(payload_bytes), exchange, *folding.unfold(payload_bytes))

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        check_op(op)
        if op != "all_reduce":
            return _fallback_algorithm(op, members).sent(op, payload_bytes, members, root)
        folding = Folding.for_group_size(members)
        copies = np.zeros(members, dtype=np.int64)
        copies[folding.core] = members.bit_length() - 1
        copies[folding.even] += 1
        copies[folding.odd] += 1
        return tuple((copies * payload_bytes).tolist())


def _fallback_algorithm(op: str, members: int) -> Plan:
    power_of_two = members & (members - 1) == 0
    return Bruck() if op == "all_gather" and not power_of_two else HalvingDoubling()


def _exchange(ranks: IntArray, payload_bytes: int) -> Phase:
    position = np.arange(len(ranks))
    zeros = np.zeros_like(position)

    def moves(step: int) -> Moves:
        return Moves(ranks, ranks[position ^ (1 << step)], zeros, zeros + payload_bytes, adds=True)

    return Phase(len(ranks).bit_length() - 1, moves)
