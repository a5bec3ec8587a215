"""``network.collectives=mpi``, which selects algorithms by MPICH's thresholds.

The thresholds come from Thakur, Rabenseifner & Gropp 2005 and the defaults of MPICH 5.1.0a1 (commit 6a79bf6) in
src/mpi/coll/cvars.txt and maint/tuning/coll/mpir/generic.json. The placement of ranks on servers is ignored. MPICH's
shared-memory variants (``_smp``), which it uses for empty messages and on request, are not modeled. The tuning file
switches all-reduce algorithms at 8 B; this profile uses 2 KiB, like cvars.txt and Thakur et al.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar

from simdist._src.clock.communication.algorithms.base import Collectives, GroupShape, Plan, check_op, collectives
from simdist._src.clock.communication.algorithms.binomial_tree import BinomialTree
from simdist._src.clock.communication.algorithms.bruck import Bruck
from simdist._src.clock.communication.algorithms.direct import Direct
from simdist._src.clock.communication.algorithms.halving_doubling import HalvingDoubling
from simdist._src.clock.communication.algorithms.pairwise import Pairwise
from simdist._src.clock.communication.algorithms.recursive_doubling import RecursiveDoubling
from simdist._src.clock.communication.algorithms.ring import Ring
from simdist._src.clock.communication.algorithms.scatter_all_gather import ScatterAllGather

#: MPIR_CVAR_ALLREDUCE_SHORT_MSG_SIZE; generic.json has 8 here, which no other source confirms
_ALL_REDUCE_SHORT = 2048
#: MPIR_CVAR_ALLGATHER_SHORT_MSG_SIZE, MPIR_CVAR_ALLGATHER_LONG_MSG_SIZE, in bytes of the gathered output
_ALL_GATHER_SHORT, _ALL_GATHER_LONG = 81_920, 524_288
#: MPIR_CVAR_IREDUCE_SCATTER_COMMUTATIVE_LONG_MSG_SIZE, and the same number in generic.json
_REDUCE_SCATTER_LONG = 524_288
#: MPIR_CVAR_ALLTOALL_SHORT_MSG_SIZE, MPIR_CVAR_ALLTOALL_MEDIUM_MSG_SIZE, in bytes per destination
_ALL_TO_ALL_SHORT, _ALL_TO_ALL_MEDIUM = 256, 32_768
#: MPIR_CVAR_BCAST_SHORT_MSG_SIZE, MPIR_CVAR_BCAST_LONG_MSG_SIZE, and the group size below which a tree is always used
_BROADCAST_SHORT, _BROADCAST_LONG, _BROADCAST_MIN_RANKS = 12_288, 524_288, 8
#: Assumed element size. MPICH does not split a payload with fewer elements than ranks.
_ELEMENT_BYTES = 4


@collectives.register("mpi")
class Mpi(Collectives):
    """MPICH's algorithm selection by operation, payload size and group size.

    For payload S and n ranks, where m is the largest power of two up to n:

    ============== =======================================================================================
    all_reduce     S <= 2 KiB or fewer than m elements: ``recursive_doubling``; else ``halving_doubling``
    all_gather     n a power of two and S < 512 KiB: ``recursive_doubling``; other n and S < 80 KiB: ``bruck``;
                   else ``ring``
    reduce_scatter S < 512 KiB: ``halving_doubling`` (recursive halving); else ``pairwise``
    all_to_all     S/n <= 256 B and n >= 8: ``bruck``; S/n <= 32 KiB: ``direct`` (without MPICH's limit of 32
                   messages in flight); else ``pairwise`` (i sends to i + k, whereas MPICH uses i xor k if n is
                   a power of two)
    broadcast      S <= 12 KiB or n < 8: ``binomial_tree``; n a power of two and S <= 512 KiB:
                   ``halving_doubling`` (scatter and doubling all-gather); else ``scatter_all_gather``
    ============== =======================================================================================
    """

    name: ClassVar[str] = "mpi"

    def choose(
        self, op: str, payload_bytes: int, group: GroupShape, root: int, seconds: Callable[[Plan], float]
    ) -> Plan:
        check_op(op)
        return _CHOICES[op](payload_bytes, group.members)


def _power_of_two(members: int) -> bool:
    return members & (members - 1) == 0


def _all_reduce(payload_bytes: int, members: int) -> Plan:
    core = 1 << (members.bit_length() - 1)
    short = payload_bytes <= _ALL_REDUCE_SHORT or payload_bytes < core * _ELEMENT_BYTES
    return RecursiveDoubling() if short else HalvingDoubling()


def _all_gather(payload_bytes: int, members: int) -> Plan:
    if _power_of_two(members):
        return RecursiveDoubling() if payload_bytes < _ALL_GATHER_LONG else Ring()
    return Bruck() if payload_bytes < _ALL_GATHER_SHORT else Ring()


def _reduce_scatter(payload_bytes: int, members: int) -> Plan:
    return HalvingDoubling() if payload_bytes < _REDUCE_SCATTER_LONG else Pairwise()


def _all_to_all(payload_bytes: int, members: int) -> Plan:
    part = payload_bytes / members
    if part <= _ALL_TO_ALL_SHORT and members >= 8:
        return Bruck()
    return Direct() if part <= _ALL_TO_ALL_MEDIUM else Pairwise()


def _broadcast(payload_bytes: int, members: int) -> Plan:
    if payload_bytes <= _BROADCAST_SHORT or members < _BROADCAST_MIN_RANKS:
        return BinomialTree()
    if _power_of_two(members) and payload_bytes <= _BROADCAST_LONG:
        return HalvingDoubling()
    return ScatterAllGather()


_CHOICES: dict[str, Callable[[int, int], Plan]] = {
    "all_reduce": _all_reduce,
    "all_gather": _all_gather,
    "reduce_scatter": _reduce_scatter,
    "all_to_all": _all_to_all,
    "broadcast": _broadcast,
}
