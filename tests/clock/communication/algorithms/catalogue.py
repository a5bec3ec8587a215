"""Collective algorithms for invariant tests, for any group size. Registered ones are included automatically."""

from __future__ import annotations

from collections.abc import Callable

from simdist._src.clock.communication.algorithms import (
    DoubleBinaryTree,
    GroupShape,
    Plan,
    Ring,
    TwoLevel,
    collectives,
    collectives_named,
)
from simdist._src.clock.communication.algorithms.gloo import GlooDirect, GlooPair, GlooRing, GlooTree
from simdist._src.clock.communication.algorithms.nccl import NcclAllToAll, NcclPat, NcclRing, NcclTree

REGISTERED = [name for name, kind in collectives.items() if issubclass(kind, Plan)]


def plan_named(name: str) -> Plan:
    """Return one plan, which is not what a profile is."""
    found = collectives_named(name)
    assert isinstance(found, Plan)
    return found


def _as_it_is(plan: Plan) -> Callable[[int], Plan]:
    return lambda members: plan


def _islands_of_three(members: int) -> tuple[int, ...]:
    """Islands of three next to each other, the last one with what is left."""
    return tuple(member // 3 for member in range(members))


def _uneven(members: int) -> tuple[int, ...]:
    """Three islands of different sizes, in no order."""
    return tuple((0, 1, 0, 2, 0, 1, 0)[member % 7] for member in range(members))


def _servers(members: int) -> GroupShape:
    """Servers of three with two cards each, the second of which two members share."""
    homes = _islands_of_three(members)
    return GroupShape(members, homes, homes, tuple(min(member % 3, 1) for member in range(members)))


PLANS: dict[str, Callable[[int], Plan]] = {
    **{name: _as_it_is(plan_named(name)) for name in REGISTERED},
    "gloo_ring": _as_it_is(GlooRing()),
    "gloo_tree": _as_it_is(GlooTree()),
    "gloo_pair": _as_it_is(GlooPair()),
    "gloo_direct": _as_it_is(GlooDirect()),
    "gloo_direct whose words cross": _as_it_is(GlooDirect(late=False)),
    "double_binary_tree in pieces": _as_it_is(DoubleBinaryTree(chunk=16)),
    "double_binary_tree on islands": lambda n: DoubleBinaryTree(chunk=16).on(GroupShape(n, _islands_of_three(n))),
    "ring on servers with two cards": lambda n: Ring().on(_servers(n)),
    "double_binary_tree on servers with two cards": lambda n: DoubleBinaryTree(chunk=16).on(_servers(n)),
    "nccl's ring": lambda n: NcclRing(
        servers=_servers(n).servers, cards=_servers(n).cards, protocol=2, gpu="h100", cpu="intel"
    ),
    "nccl's tree": lambda n: NcclTree(
        homes=_servers(n).servers, cards=_servers(n).cards, protocol=0, gpu="a100", cpu="amd"
    ),
    "nccl's PAT": _as_it_is(NcclPat(gpu="h100")),
    "nccl's sends": lambda n: NcclAllToAll(servers=_servers(n).servers, cards=_servers(n).cards, gpu="b200"),
    "two_level on islands": lambda n: TwoLevel().on(GroupShape(n, _islands_of_three(n))),
    "two_level on uneven islands": lambda n: TwoLevel().on(GroupShape(n, _uneven(n))),
}
