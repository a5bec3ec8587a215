"""Collectives between a whole group and its *owners*, ranks 0 to ``root``, which each have one chunk of the payload.

They are the all-to-all, reduce-scatter and all-gather in which the other ranks' chunks are empty. For a payload of S
bytes, n ranks send (n - 1) S bytes in total, as in the even forms, but an owner's link can carry more than the mean.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

import numpy as np

from simdist._src.clock.communication.algorithms.base import GroupShape, Plan
from simdist._src.clock.communication.algorithms.channels import split_chunks_by_channel
from simdist._src.clock.communication.algorithms.direct import Direct
from simdist._src.clock.communication.algorithms.pairwise import Pairwise
from simdist._src.clock.communication.algorithms.patterns import (
    merge_concurrent_phases,
    ring_all_gather,
    ring_reduce_scatter,
)
from simdist._src.clock.communication.algorithms.pipelining import Stream
from simdist._src.clock.communication.algorithms.ring import MultiChannelRing, Ring
from simdist._src.clock.communication.algorithms.transfers import Moves, Phase, chunk_offsets
from simdist._src.worker.program.transfer_labels import OWNER_OPS


class OwnerCalls(ABC):
    """A library profile that models the calls by which ``simdist.optim`` runs a collective with owners."""

    @abstractmethod
    def choose_for_owners(self, op: str, group: GroupShape, seconds: Callable[[Plan], float]) -> Plan:
        """Return the algorithm for ``op``, one of ``OWNER_OPS``. ``seconds`` estimates a candidate's duration."""


class OwnerPlan(Plan):
    """Base class for the algorithms of collectives with owners, whose bytes are counted from their messages."""

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        sent = np.zeros(members, dtype=np.int64)
        for phase in self.phases(op, payload_bytes, members, root):
            for source, _, size in phase.sum_messages():
                np.add.at(sent, source, size)
        return tuple(sent.tolist())


class OwnerExchange(OwnerPlan):
    """The algorithm ``even`` (a ring, pairwise or direct), with chunks only for the owners."""

    even: Plan

    @classmethod
    def from_plan(cls, plan: Plan, op: str, group: GroupShape) -> OwnerExchange:
        """Return the algorithm that stands in for ``plan``, which was chosen for the even collective ``op``."""
        if type(plan) is Ring or isinstance(plan, MultiChannelRing):
            return cls(even=plan)
        rounds = sum(phase.steps for phase in plan.phases(op, group.members, group.members, 0))
        if op == "all_to_all":
            return cls(even=Direct() if rounds < group.members - 1 else Pairwise())
        return cls(even=Direct() if rounds == 1 else Ring().on(group))

    @property
    def name(self) -> str:  # type: ignore[override]  # a class variable elsewhere, but it follows ``even`` here
        return self.even.name

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        cut = np.pad(chunk_offsets(payload_bytes, root + 1), (0, members - root - 1), mode="edge")
        even_op, owners_send = OWNER_OPS[op]
        if isinstance(self.even, Ring) and even_op != "all_to_all":
            rings = self.even._orders(members)
            pattern = ring_all_gather if owners_send else ring_reduce_scatter
            parts = zip(rings, *split_chunks_by_channel(cut, len(rings)), strict=True)
            whole = merge_concurrent_phases([pattern(ranks, low[ranks], high[ranks]) for ranks, low, high in parts])
            # Chunks are pipelined, because each round would otherwise take as long as if all ranks had one.
            [(source, target, size)] = whole.sum_messages()
            slices = Moves(source, target, 0 * size, size // (members - 1))
            last = slices._replace(start=(members - 2) * slices.stop, stop=size)
            return Phase(members - 2, lambda _: slices, alike=True), Phase(1, lambda _: last)
        offsets = np.arange(1, members).reshape((1, -1) if isinstance(self.even, Direct) else (-1, 1))

        def exchange(step: int) -> Moves:
            owner, offset = (grid.ravel() for grid in np.meshgrid(np.arange(root + 1), offsets[step]))
            ends = (owner, (owner + offset) % members) if owners_send else ((owner - offset) % members, owner)
            return Moves(*ends, cut[owner], cut[owner + 1])

        return (Phase(len(offsets), exchange),)

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        # The busiest link of a server's rings carries the whole payload, instead of all chunks but one.
        return self.even.stream(OWNER_OPS[op][0], -(-payload_bytes * members // (members - 1)), members, 0)
