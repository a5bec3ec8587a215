"""The assignment of each rank that did not run to one that did.

Ranks that exchange messages, such as the stages of one pipeline, form a *chain*; without messages, each rank is one.
Chains have the same *role* if their first ranks are in groups of the same sizes, and are the roots of the same groups.
A chain is copied to other ranks, shifted by a constant, only if at least two of its role ran and all made equal calls.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import NamedTuple

from simdist._src.extras.launcher.collectives import describe_call, name_group
from simdist._src.extras.launcher.protocol import Call, StepRecord

#: The collectives whose root is recorded with other messages than the remaining ranks.
ROOTED_OPS = ("gather", "scatter", "reduce")


class RankTrace(NamedTuple):
    """The steps of a rank that ran, and its calls, among which None marks the end of a step."""

    steps: list[StepRecord]
    calls: list[Call | None]


class MissingRanksError(Exception):
    """Raised with the ranks that have to run, and the reason."""

    def __init__(self, ranks: Iterable[int], reason: str) -> None:
        super().__init__(reason)
        self.ranks = list(ranks)


class Roles:
    """The source of every rank's record.

    Args:
        created: For each rank that ran, the members of all process groups in the order of their creation.

    Attributes:
        sources: For each rank, the one whose record it gets.
        groups: For each rank, the members of its groups by name. The groups of two ranks correspond by their order.
        peers: The sets of ranks that ran and were found to make equal calls.

    Raises:
        MissingRanksError: If the ranks that ran do not determine the others.
    """

    def __init__(
        self, workers: int, traces: Mapping[int, RankTrace], created: Mapping[int, Sequence[tuple[int, ...]]]
    ) -> None:
        self._traces, self._workers = traces, workers
        self.sources, self.peers = {rank: rank for rank in sorted(traces)}, set[tuple[int, ...]]()
        self.groups: list[dict[str, tuple[int, ...]]] = [{} for _ in range(workers)]
        if len(traces) == workers:
            return
        if other := next((rank for rank in sorted(created) if created[rank] != created[0]), None):
            raise MissingRanksError(range(workers), f"ranks 0 and {other} passed different ranks to new_group")
        copies: dict[tuple[int, ...], int] = defaultdict(int)
        for members in created[0]:
            name = name_group(members, copies[members], workers)
            copies[members] += 1
            for rank in members:
                self.groups[rank][name] = members
        self._keys = self._identify_roles()
        self._assign()

    def _identify_roles(self) -> list[Hashable]:
        special: dict[int, set[int]] = defaultdict(set)
        for rank, trace in self._traces.items():
            for call in trace.calls:
                if call and (call.has_unequal_parts or call.op in ROOTED_OPS):
                    places = range(len(call.members)) if call.has_unequal_parts else [call.peer or 0]
                    special[[*self.groups[rank]].index(call.group)].update(places)
        return [
            tuple(
                (len(members), place if special[slot] and (place := members.index(rank)) in special[slot] else None)
                for slot, members in enumerate(groups.values())
            )
            for rank, groups in enumerate(self.groups)
        ]

    def _assign(self) -> None:
        by_role, verified = defaultdict(list), set()
        for chain in self._find_chains():
            by_role[self._keys[chain[0]]].append(chain)
        for rank in (rank for rank in range(self._workers) if rank not in self.sources):
            chains = by_role[key := self._keys[rank]]
            if len(chains) < 2:
                raise MissingRanksError([rank], f"rank {rank} differs from the others in its groups or as their root")
            if key not in verified:
                self._verify(chains)
                verified.add(key)
            # Rank 0 often logs and evaluates for all, so it stands only for itself.
            chains = [chain for chain in chains if chain[0]]
            chain = next((chain for chain in reversed(chains) if chain[0] < rank), chains[0])
            copies = {source + rank - chain[0]: source for source in chain}
            if not all(self._can_copy(source, target) for target, source in copies.items()):
                raise MissingRanksError([rank], f"the messages of rank {chain[0]} do not carry over to rank {rank}")
            self.sources.update(copies)

    def _can_copy(self, source: int, target: int) -> bool:
        return target < self._workers and target not in self.sources and self._keys[target] == self._keys[source]

    def _find_chains(self) -> list[tuple[int, ...]]:
        chains = {rank: frozenset([rank]) for rank in self._traces}
        for rank, trace in self._traces.items():
            for peer in {call.members[call.peer or 0] for call in trace.calls if call and call.op == "send"}:
                chains.update(dict.fromkeys(joined := chains[rank] | chains[peer], joined))
        return sorted({tuple(sorted(chain)) for chain in chains.values()})

    def _verify(self, chains: Sequence[tuple[int, ...]]) -> None:
        # Chains of different lengths also differ in a message.
        for first, *others in zip(*chains, strict=False):
            for other in others:
                for first_call, two in zip_longest(
                    self._traces[first].calls, self._traces[other].calls, fillvalue="exited"
                ):
                    if self._identify_call(first, first_call) != self._identify_call(other, two):
                        raise MissingRanksError(
                            (rank for rank, key in enumerate(self._keys) if key == self._keys[chains[0][0]]),
                            f"rank {first} {_describe(first_call)} where rank {other} {_describe(two)}",
                        )
            self.peers.add((first, *others))

    def _identify_call(self, rank: int, call: Call | str | None) -> Hashable:
        if not isinstance(call, Call):
            return call
        is_message = call.op in ("send", "receive")
        peer = call.members[call.peer] - rank if is_message and call.peer is not None else call.peer
        sizes = call.inputs or call.outputs if call.op == "broadcast" else (call.inputs, call.outputs)
        return call.op, [*self.groups[rank]].index(call.group), call.dtype, sizes, peer, call.detail


def _describe(call: Call | str | None) -> str:
    if not isinstance(call, Call):
        return call or "ended a step"
    has_peer = call.op in ("send", "receive") and call.peer is not None
    return f"called {describe_call(call)}" + (f" with rank {call.members[call.peer or 0]}" if has_peer else "")
