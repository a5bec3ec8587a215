"""``network.collectives=auto``, which selects the fastest algorithm for each collective."""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar

from simdist._src.clock.communication.algorithms.base import Collectives, GroupShape, Plan, check_op, collectives
from simdist._src.clock.communication.algorithms.bidirectional_ring import BidirectionalRing
from simdist._src.clock.communication.algorithms.binomial_tree import BinomialTree
from simdist._src.clock.communication.algorithms.bruck import Bruck
from simdist._src.clock.communication.algorithms.direct import Direct
from simdist._src.clock.communication.algorithms.double_binary_tree import DoubleBinaryTree
from simdist._src.clock.communication.algorithms.halving_doubling import HalvingDoubling
from simdist._src.clock.communication.algorithms.pairwise import Pairwise
from simdist._src.clock.communication.algorithms.parameter_server import ParameterServer
from simdist._src.clock.communication.algorithms.recursive_doubling import RecursiveDoubling
from simdist._src.clock.communication.algorithms.ring import Ring
from simdist._src.clock.communication.algorithms.scatter_all_gather import ScatterAllGather
from simdist._src.clock.communication.algorithms.transfers import Rounds
from simdist._src.clock.communication.algorithms.two_level import TwoLevel

#: Ties are broken in this order.
CANDIDATES: tuple[Plan, ...] = (
    Ring(),
    TwoLevel(),
    BidirectionalRing(),
    HalvingDoubling(),
    DoubleBinaryTree(),
    RecursiveDoubling(),
    Bruck(),
    BinomialTree(),
    ScatterAllGather(),
    Pairwise(),
    Direct(),
    ParameterServer(),
)

#: Relative tolerance for a tie, so that rounding errors do not affect the selection.
_TIE_TOLERANCE = 1e-12
#: Largest group for which identical schedules are deduplicated before they are simulated.
_MAX_DEDUPLICATED_RANKS = 64
#: Largest group for algorithms that take minutes to simulate on larger ones. Direct has n (n - 1) concurrent messages,
#: pairwise has n - 1 rounds with different routes, and the bidirectional ring has n - 1 distinct rounds with shared
#: links.
_MAX_RANKS: dict[str, int] = {Direct.name: 64, Pairwise.name: 512, BidirectionalRing.name: 512}


@collectives.register("auto")
class Auto(Collectives):
    """The fastest algorithm on the simulated network, selected for each operation and payload size.

    Each candidate is simulated alone on an idle network. Ties are broken in this order: ring, two_level,
    bidirectional_ring, halving_doubling, double_binary_tree, recursive_doubling, bruck, binomial_tree,
    scatter_all_gather, pairwise, direct, parameter_server. To limit simulation time, ``direct`` is skipped above 64
    ranks, and ``pairwise`` and ``bidirectional_ring`` above 512.
    """

    name: ClassVar[str] = "auto"

    def choose(
        self, op: str, payload_bytes: int, group: GroupShape, root: int, seconds: Callable[[Plan], float]
    ) -> Plan:
        check_op(op)
        candidates = [plan.on(group) for plan in CANDIDATES]
        distinct: dict[Rounds | Plan, Plan] = {}
        for plan in candidates:
            if group.members <= _MAX_RANKS.get(plan.name, group.members):
                # In large groups, comparing schedules costs more than simulating them.
                small = group.members <= _MAX_DEDUPLICATED_RANKS
                key = plan.rounds(op, payload_bytes, group.members, root) if small else plan
                distinct.setdefault(key, plan)
        if len(distinct) == 1:
            return candidates[0]
        cost = {plan: seconds(plan) for plan in distinct.values()}
        fastest = min(cost.values())
        return next(plan for plan, duration in cost.items() if duration <= fastest * (1 + _TIE_TOLERANCE))
