"""Base classes for collective algorithms, such as a ring, and for selectors that choose among them as NCCL does.

An algorithm (:class:`Plan`) lists the byte ranges that each rank sends in each round of messages. It handles neither
tensor values nor time. A round starts once all messages of the previous round have arrived. Pipelined algorithms also
provide a timing model without these barriers (:mod:`simdist._src.clock.communication.algorithms.pipelining`).

Throughout this package, S is the payload in bytes (see
:class:`simdist._src.clock.communication.descriptors.CollectiveOp`), and n or ``members`` is the group size. The byte
formulas follow Thakur, Rabenseifner & Gropp 2005.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import lru_cache
from itertools import chain, groupby
from operator import itemgetter
from typing import ClassVar, NamedTuple

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.base.settings import Settings, is_built_in
from simdist._src.base.settings.registry import Registry
from simdist._src.clock.communication.algorithms.pipelining import Stream
from simdist._src.clock.communication.algorithms.transfers import Phase
from simdist._src.clock.communication.algorithms.transfers import Round as Round
from simdist._src.clock.communication.algorithms.transfers import Rounds as Rounds

#: The operations that every algorithm must implement.
OPS = ("all_reduce", "all_gather", "reduce_scatter", "all_to_all", "broadcast")


class GroupShape(NamedTuple):
    """The size and physical layout of a process group, used to select a collective algorithm.

    Attributes:
        members: number of ranks.
        islands: index of each rank's island, a set of workers that are close on the network; all 0 on a flat network.
        servers: server index of each rank; empty if every rank has its own server.
        cards: index of the NIC that each rank uses on its server; empty if every rank has its own server.
    """

    members: int
    islands: tuple[int, ...]
    servers: tuple[int, ...] = ()
    cards: tuple[int, ...] = ()

    @classmethod
    def flat(cls, members: int) -> GroupShape:
        """Return the layout of a process group of ``members`` ranks that are all equally close on the network."""
        return cls(members, (0,) * members)


class Collectives(Settings, ABC):
    """Base class for policies that choose each collective's algorithm: always a ring, say, or whatever NCCL would use.

    The config key ``network.collectives`` selects a subclass by ``name``. A subclass's fields are its user settings.
    """

    name: ClassVar[str]

    @abstractmethod
    def choose(
        self, op: str, payload_bytes: int, group: GroupShape, root: int, seconds: Callable[[Plan], float]
    ) -> Plan:
        """Return the algorithm for the collective ``op``, such as ``all_reduce``, of ``payload_bytes`` on ``group``.

        ``root`` is the source rank of a broadcast, and ``seconds(algorithm)`` estimates a candidate's duration.
        """

    @property
    def meets(self) -> float | None:
        """The assumed seconds between two ranks' ``send`` and ``recv`` calls, or None if sends never wait for ``recv``.

        In some backends, a sender waits for a "ready" notification from the receiver. Real ranks never make their calls
        at the same instant. So a notification that takes less than this skew is assumed to have arrived already.
        """
        return None


class Plan(Collectives):
    """Base class for collective algorithms, such as a ring, which define how many bytes each rank sends to whom.

    An algorithm is stateless and affects bytes and time, never values. The methods :meth:`phases` and :meth:`sent` must
    agree on each rank's bytes. Both must handle ``all_reduce``, ``all_gather``, ``reduce_scatter``, ``all_to_all`` and
    ``broadcast``. The communication log shows the algorithm's ``name`` in the column ``plan``. Select a subclass with
    ``network.collectives=FILE.py:Name``; ``OneShot`` in ``scenarios/custom_topology.py`` is an example.
    """

    @abstractmethod
    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        """Return the messages of the collective ``op`` on ``members`` >= 2 ranks; ``root`` is a broadcast's source.

        Each :class:`Phase` lists the byte ranges sent in consecutive rounds that follow one pattern. For example, a
        ring all-reduce has two phases: a reduce-scatter and an all-gather.
        """

    @abstractmethod
    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        """Return the number of bytes that each of the ``members`` ranks sends in the collective ``op``."""

    def rounds(self, op: str, payload_bytes: int, members: int, root: int = 0) -> Rounds:
        """Return the messages of the collective ``op`` on ``members`` ranks, as (round, repeat count) pairs in order.

        A round is a tuple of concurrent (source rank, target rank, bytes) messages, including empty ones, which still
        incur latency. ``root`` is the source rank of a broadcast.
        """
        # Large groups with unequal chunks produce millions of messages, too many to cache.
        build = _rounds if members <= 64 else _rounds.__wrapped__
        return build(self, op, payload_bytes, members, root)

    def in_flight(self, op: str) -> int:
        """Return the pipeline depth of the collective ``op``: the number of pieces into which each message is split.

        The pieces' latencies overlap. At depth 1, each step of the algorithm, such as a ring hop, ends in a barrier.
        """
        return 1

    def stream(self, op: str, payload_bytes: int, members: int, root: int) -> Stream | None:
        """Return a pipelined timing model of the collective ``op``, or None to time its rounds of messages in turn.

        In a pipelined collective, data flows through the group without barriers between rounds, and every connection
        carries the same number of bytes. ``members`` is the group size, and ``root`` is the source rank of a broadcast.
        """
        return None

    def asks(self, op: str) -> bool:
        """Return whether senders in the collective ``op`` wait for earlier data to be acknowledged (flow control).

        In a pipelined algorithm (:meth:`in_flight` > 1), this wait adds the return path's latency to nonempty messages.
        """
        return False

    def total_sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> int:
        """Return the total bytes that all ``members`` ranks send in the collective ``op``, such as ``all_reduce``."""
        return sum(self.sent(op, payload_bytes, members, root))

    def choose(
        self, op: str, payload_bytes: int, group: GroupShape, root: int, seconds: Callable[[Plan], float]
    ) -> Plan:
        return self.on(group)

    def on(self, group: GroupShape) -> Plan:
        """Return this algorithm specialized to the servers and NICs that ``group``'s ranks use; by default ``self``."""
        return self


collectives: Registry[type[Collectives]] = Registry("collectives")


def validate_custom_plan(plan: Plan, op: str, payload_bytes: int, members: int, root: int) -> None:
    """Raise InputError unless a user's collective algorithm sends the same bytes in ``phases()`` as in ``sent()``."""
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
    assert payload_bytes >= 0
    assert 0 <= root < members
    if members == 1:
        return ()
    phases = plan.phases(op, payload_bytes, members, root)
    runs = groupby(chain.from_iterable(phase.rounds() for phase in phases), key=itemgetter(0))
    return tuple((a_round, sum(repeat for _, repeat in run)) for a_round, run in runs)
