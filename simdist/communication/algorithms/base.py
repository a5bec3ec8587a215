"""Plans: who sends how many bytes to whom in which round of a collective. No values, no seconds.

A plan says which bytes of a payload S (``descriptors.py``) move in which step; pricing those moves
gives rounds of messages. Rounds are barriers within their group: a round starts when every message of the one before
has arrived; plans that keep many pieces under way say so (:mod:`simdist.communication.algorithms.streaming`). What
``network.collectives`` names is either one plan or a profile, which chooses a plan per collective.

Source of the byte formulas: card 0 of the algorithm cards; Thakur, Rabenseifner & Gropp 2005.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import lru_cache
from itertools import chain, groupby
from operator import itemgetter
from typing import ClassVar, NamedTuple

import numpy as np

from simdist.communication.algorithms.streaming import Stream
from simdist.communication.algorithms.transfers import Phase
from simdist.communication.algorithms.transfers import Round as Round
from simdist.communication.algorithms.transfers import Rounds as Rounds
from simdist.errors import InputError
from simdist.registry import Registry
from simdist.settings import Settings

#: The collectives that every plan spells out.
OPS = ("all_reduce", "all_gather", "reduce_scatter", "all_to_all", "broadcast")


class GroupShape(NamedTuple):
    """What a choice of plan may depend on.

    Attributes:
        members: size of the group.
        islands: per member the number of its island, workers that are close to each other (all 0: flat).
        servers: per member the number of its server; empty where each has its own.
        cards: per member the number of the network card by which it leaves its server; empty as above.
    """

    members: int
    islands: tuple[int, ...]
    servers: tuple[int, ...] = ()
    cards: tuple[int, ...] = ()

    @classmethod
    def flat(cls, members: int) -> GroupShape:
        """Return the shape of a group without islands."""
        return cls(members, (0,) * members)


class Collectives(Settings, ABC):
    """How groups carry out their collectives: one plan for all, or a profile. Fields are its settings.

    Attributes:
        name: what ``network.collectives`` calls it.
    """

    name: ClassVar[str]

    @abstractmethod
    def choose(
        self, op: str, payload_bytes: int, group: GroupShape, root: int, seconds: Callable[[Plan], float]
    ) -> Plan:
        """Return the plan for one collective; ``seconds`` prices a candidate on the network at hand."""

    @property
    def meets(self) -> float | None:
        """Whether a message from one worker to another waits until its receiver has asked for it: None if not.

        If so, the seconds within which workers begin that begin together (:class:`simdist.timing.collectives.rendezvous`).
        """
        return None


class Plan(Collectives):
    """How the members of a group carry out a collective. Plans have no state.

    Attributes:
        name: what the ledger's ``plan`` column says.
    """

    @abstractmethod
    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        """Return which bytes move in which step, for two members or more."""

    @abstractmethod
    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        """Return the bytes that each member sends, in closed form."""

    def rounds(self, op: str, payload_bytes: int, members: int, root: int = 0) -> Rounds:
        """Return the rounds of messages, runs of identical rounds counted instead of repeated.

        A group of one needs no rounds. Messages of zero bytes (payloads smaller than the group) stay in the
        schedule: they cost latency.
        """
        # Unequal chunks on big groups make millions of messages: too many to keep.
        spell = _rounds if members <= 64 else _rounds.__wrapped__
        return spell(self, op, payload_bytes, members, root)

    def in_flight(self, op: str) -> int:
        """Return how many segments of a round the library keeps under way (1: rounds are barriers).

        With several, a round is cut into so many segments, and their latencies overlap.
        """
        return 1

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        """Return how pieces follow each other where the library keeps many under way; None where rounds are barriers.

        Bytes are those of :meth:`phases` either way; what differs is how long they take.
        """
        return None

    def asks(self, op: str) -> bool:
        """Return whether bytes wait until the receivers of an earlier segment have said that it has arrived.

        That word takes the way back. Empty messages do not wait for it; matters where several segments are in flight.
        """
        return False

    def total_sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> int:
        """Return the bytes that the whole group sends."""
        return sum(self.sent(op, payload_bytes, members, root))

    def choose(
        self, op: str, payload_bytes: int, group: GroupShape, root: int, seconds: Callable[[Plan], float]
    ) -> Plan:
        return self.on(group)

    def on(self, group: GroupShape) -> Plan:
        """Return the plan fitted to a group's islands; most plans do not know them."""
        return self


collectives: Registry[type[Collectives]] = Registry("collectives")


def check_own(plan: Plan, op: str, payload_bytes: int, members: int, root: int) -> None:
    """Raise InputError unless a user's plan sends what it books; simdist's own are held to that by their laws."""
    if type(plan).__module__.startswith("simdist.") or members == 1:
        return
    got = f"network.collectives: got the plan {type(plan).__name__}, for {op} of {payload_bytes} bytes by {members}"
    moved = np.zeros(members, dtype=np.int64)
    try:
        for phase in plan.phases(op, payload_bytes, members, root):
            for source, target, size in (phase.moves(step).messages() for step in range(phase.steps)):
                if not ((size >= 0) & (source >= 0) & (target >= 0) & (target < members)).all():
                    raise ValueError("a move ends before it starts, or is of no member")
                np.add.at(moved, source, size)
        name, booked = plan.name, list(plan.sent(op, payload_bytes, members, root))
    except Exception as error:  # whatever a user's class raises
        raise InputError(
            f"{got}: {type(error).__name__}: {error}; expected a name, a tuple of phases, and the bytes of each member"
        ) from error
    if booked != moved.tolist():
        raise InputError(f"{got}: {name} moves {moved.tolist()} bytes, but sent() says {booked}; expected the same")


def check_op(op: str) -> None:
    """Refuse an operation outside :data:`OPS`; requests are a closed list, so this is our own mistake."""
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
