"""Base classes for collective algorithms and for *profiles*: rules, such as NCCL's, that select among them.

An algorithm (:class:`Plan`) lists the byte ranges that each rank sends in each round of messages (called a step in
:class:`Phase`). It handles neither tensor values nor time. Each round is a barrier within its process group: it starts
once all messages of the previous round have arrived. Pipelined algorithms also provide a timing model without barriers
(:mod:`simdist.communication.algorithms.pipelining`).

Throughout this package, S is the payload in bytes (see :class:`simdist.communication.descriptors.CollectiveOp`), n or
``members`` is the group size, and a member is a rank within the group. The byte formulas follow Thakur, Rabenseifner &
Gropp 2005.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import lru_cache
from itertools import chain, groupby
from operator import itemgetter
from typing import ClassVar, NamedTuple

import numpy as np

from simdist.communication.algorithms.pipelining import Stream
from simdist.communication.algorithms.transfers import Phase
from simdist.communication.algorithms.transfers import Round as Round
from simdist.communication.algorithms.transfers import Rounds as Rounds
from simdist.errors import InputError
from simdist.registry import Registry
from simdist.settings import Settings, is_built_in

#: The operations that every algorithm must implement.
OPS = ("all_reduce", "all_gather", "reduce_scatter", "all_to_all", "broadcast")


class GroupShape(NamedTuple):
    """The size and physical layout of a process group, used to select a collective algorithm.

    Attributes:
        members: number of ranks.
        islands: island index of each rank. An island is a set of nearby workers; all zeros means that the group has no
            such hierarchy.
        servers: server index of each rank; empty if every rank has its own server.
        cards: index of the NIC that each rank uses on its server; empty if every rank has its own server.
    """

    members: int
    islands: tuple[int, ...]
    servers: tuple[int, ...] = ()
    cards: tuple[int, ...] = ()

    @classmethod
    def flat(cls, members: int) -> GroupShape:
        """Return the layout of a process group with no hierarchy: all ranks are equally near each other."""
        return cls(members, (0,) * members)


class Collectives(Settings, ABC):
    """Base class of the setting that picks collective algorithms: a fixed one, or a selector such as NCCL's.

    A scenario sets it as ``network.collectives``. Pydantic fields of a subclass are its user settings.

    Attributes:
        name: the name used in ``network.collectives``.
    """

    name: ClassVar[str]

    @abstractmethod
    def choose(
        self, op: str, payload_bytes: int, group: GroupShape, root: int, seconds: Callable[[Plan], float]
    ) -> Plan:
        """Select the algorithm for one collective; ``seconds`` estimates the duration of a candidate."""

    @property
    def meets(self) -> float | None:
        """Tolerance in seconds for matching sends with receives, or None if sends do not wait for the receiver.

        If it is not None, a point-to-point send waits until the matching receive is posted
        (:mod:`simdist.timing.collectives.rendezvous`). Workers that start within the tolerance count as simultaneous.
        """
        return None


class Plan(Collectives):
    """Base class of collective algorithms, which define the messages of each collective and hold no state.

    An algorithm affects bytes and time, never values. ``phases`` returns the messages to simulate, and ``sent`` each
    rank's bytes for the ledger. The two must agree, and both must handle ``all_reduce``, ``all_gather``,
    ``reduce_scatter``, ``all_to_all`` and ``broadcast``. Select a subclass with ``network.collectives=FILE.py:Name``;
    ``OneShot`` in ``scenarios/custom_topology.py`` is an example.

    Attributes:
        name: the value recorded in the ``plan`` column of the run's communication log (the ledger).
    """

    @abstractmethod
    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        """Return the byte ranges that the ranks send in each round of a collective on ``members`` >= 2 ranks.

        Consecutive rounds that follow one pattern, such as a ring reduce-scatter, form one :class:`Phase`.
        """

    @abstractmethod
    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        """Return the number of bytes that each of the ``members`` ranks sends in the collective ``op``."""

    def rounds(self, op: str, payload_bytes: int, members: int, root: int = 0) -> Rounds:
        """Return the messages of a collective as (messages sent concurrently, times repeated) pairs, in order.

        A single rank needs no rounds. Empty messages, which occur when the payload has fewer bytes than the group has
        ranks, are kept because they still incur latency.
        """
        # Large groups with unequal chunks produce millions of messages, too many to cache.
        build = _rounds if members <= 64 else _rounds.__wrapped__
        return build(self, op, payload_bytes, members, root)

    def in_flight(self, op: str) -> int:
        """Return the number of pipelined segments into which each round of messages is split.

        With 1, each round is a barrier. Otherwise that many segments are in flight at once, and their latencies
        overlap.
        """
        return 1

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        """Return a timing model in which data flows without barriers, or None to time each round of messages in turn.

        The model affects only the duration. Byte counts always come from :meth:`phases`.
        """
        return None

    def asks(self, op: str) -> bool:
        """Return whether a sender waits for the acknowledgment of earlier pipelined data before sending more.

        The acknowledgment adds the latency of the return path. Empty messages do not wait. This matters only when
        several segments are in flight (:meth:`in_flight`).
        """
        return False

    def total_sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> int:
        """Return the total number of bytes sent by all ranks of the group."""
        return sum(self.sent(op, payload_bytes, members, root))

    def choose(
        self, op: str, payload_bytes: int, group: GroupShape, root: int, seconds: Callable[[Plan], float]
    ) -> Plan:
        return self.on(group)

    def on(self, group: GroupShape) -> Plan:
        """Return this algorithm adapted to where a process group's ranks are placed; by default, unchanged."""
        return self


collectives: Registry[type[Collectives]] = Registry("collectives")


def validate_custom_plan(plan: Plan, op: str, payload_bytes: int, members: int, root: int) -> None:
    """Raise InputError if a user's collective algorithm reports other byte counts than its messages add up to.

    Built-in algorithms are skipped because the test suite checks this invariant for them.
    """
    if is_built_in(plan) or members == 1:
        return
    got = (
        f"network.collectives: got the plan {type(plan).__name__}, for {op} of {payload_bytes} bytes on {members} ranks"
    )
    moved = np.zeros(members, dtype=np.int64)
    try:
        for phase in plan.phases(op, payload_bytes, members, root):
            for source, target, size in (phase.moves(step).messages() for step in range(phase.steps)):
                if not ((size >= 0) & (source >= 0) & (target >= 0) & (target < members)).all():
                    raise ValueError("a move has a negative size or an invalid rank")
                np.add.at(moved, source, size)
        name = plan.name
        reported = list(plan.sent(op, payload_bytes, members, root))
    except Exception as error:  # User code can raise anything.
        raise InputError(
            f"{got}: {type(error).__name__}: {error}; expected a name, a tuple of phases, and the bytes sent by each "
            "rank"
        ) from error
    if reported != moved.tolist():
        raise InputError(
            f"{got}: {name} moves {moved.tolist()} bytes, but sent() returns {reported}; expected the same"
        )


def check_op(op: str) -> None:
    """Assert that ``op`` names a supported collective, such as ``all_reduce``. A failure is an internal bug."""
    assert op in OPS, f"got the collective {op!r}; expected one of {', '.join(OPS)}"


@lru_cache(maxsize=256)
def _rounds(plan: Plan, op: str, payload_bytes: int, members: int, root: int) -> Rounds:
    check_op(op)
    assert payload_bytes >= 0
    assert 0 <= root < members
    if members == 1:
        return ()
    phases = plan.phases(op, payload_bytes, members, root)
    runs = groupby(chain.from_iterable(phase.rounds() for phase in phases), key=itemgetter(0))
    return tuple((a_round, sum(repeat for _, repeat in run)) for a_round, run in runs)
