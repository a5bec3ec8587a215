"""The messages by which a collective is timed, in closed form or as flows. The ledger counts its bytes separately."""

from __future__ import annotations

from collections.abc import Hashable, MutableMapping
from dataclasses import dataclass, replace
from functools import cached_property, partial

import numpy as np

from simdist._src.clock.communication.algorithms.base import Plan, Rounds
from simdist._src.clock.communication.algorithms.transfers import IntArray, Messages, Moves, Phase
from simdist._src.clock.network.flow_simulator import Route
from simdist._src.clock.network.network import Index, Network
from simdist._src.clock.network.round_script import RoundScript
from simdist._src.clock.timing.bounded_cache import create_bounded_cache


def list_timed_phases(plan: Plan, op: str, payload_bytes: int, members: int, root: int, evens: bool) -> list[Phase]:
    """Return the nonempty phases of a collective on ``members`` ranks.

    Args:
        evens: whether the messages of a round all get the largest size if they differ by only one byte. The longer
            chunks of a ring visit each rank at another time, so without this, no rank could stand for another.
    """
    phases = plan.phases(op, payload_bytes, members, root) if members > 1 else ()
    return [_even_phase(phase) if evens else phase for phase in phases if phase.steps]


def _even_phase(phase: Phase) -> Phase:
    if phase.turn is not None and (phase.skips_empty or np.ptp(phase.turn.sizes) > 1):
        return phase
    return replace(phase, moves=partial(_even_moves, phase), alike=phase.alike or phase.turn is not None, turn=None)


def _even_moves(phase: Phase, step: int) -> Moves:
    source, target, size = phase.moves(step).messages()
    if len(size) and np.ptp(size) == 1:
        size = np.full_like(size, size.max())
    return Moves(source, target, np.zeros_like(size), size)


@dataclass(frozen=True, eq=False)
class MessageTable:
    """All messages of a collective. A *connection* is a sender and a receiver.

    Attributes:
        members: the size of the process group.
        connections: ``source * members + target`` in group ranks, ascending; shape [connections].
        repeats: how many times in a row each round is sent; shape [rounds].
        round, connection, size: each message's round (ascending), index in ``connections`` and bytes; shape [messages].
    """

    members: int
    connections: IntArray
    repeats: IntArray
    round: IntArray
    connection: IntArray
    size: IntArray

    @classmethod
    def build(cls, plan: Plan, op: str, payload_bytes: int, members: int, root: int, evens: bool) -> MessageTable:
        """Tabulate the phases of :func:`list_timed_phases`, or the single round of a fully pipelined algorithm."""
        rounds: list[Messages] = []
        repeats: list[int] = []
        if members > 1 and (stream := plan.stream(op, payload_bytes, members, root)) is not None:
            rounds.append((stream.edges.source, stream.edges.target, np.full(len(stream.edges.source), stream.size)))
            repeats.append(1)
        for phase in () if rounds else list_timed_phases(plan, op, payload_bytes, members, root, evens):
            for step in range(1 if phase.alike else phase.steps):
                messages = phase.moves(step).messages()
                if not (rounds and all(map(np.array_equal, messages, rounds[-1], strict=False))):
                    rounds.append(messages)
                    repeats.append(0)
                repeats[-1] += phase.steps if phase.alike else 1
        source, target, size = np.concatenate([np.empty((3, 0), dtype=np.int64), *rounds], axis=1)
        connections, connection = np.unique(source * members + target, return_inverse=True)
        numbers = np.repeat(np.arange(len(rounds)), [len(messages[0]) for messages in rounds])
        return cls(members, connections, np.array(repeats, dtype=np.int64), numbers, connection, size)

    @cached_property
    def script(self) -> RoundScript:
        """The rounds for the flow simulator, with one route for each connection."""
        return RoundScript.encode(self.repeats, self.round, self.connection, self.size)

    @cached_property
    def count(self) -> int:
        """The number of messages, including repeats."""
        return int(self.repeats[self.round].sum())

    @cached_property
    def rounds(self) -> Rounds:
        """The (source, target, bytes) messages of each round, with its repeats."""
        source, target = divmod(self.connections[self.connection], self.members)
        messages = tuple(zip(source.tolist(), target.tolist(), self.size.tolist(), strict=True))
        ends = np.searchsorted(self.round, np.arange(len(self.repeats) + 1)).tolist()
        return tuple((messages[ends[n] : ends[n + 1]], repeat) for n, repeat in enumerate(self.repeats.tolist()))


#: Bounded by the number of messages.
_tables: MutableMapping[Hashable, MessageTable] = create_bounded_cache(2**23, lambda table: len(table.size) + 1024)


def tabulate_messages(plan: Plan, op: str, payload_bytes: int, members: int, root: int, evens: bool) -> MessageTable:
    """Return :meth:`MessageTable.build`, which all networks share."""
    key = plan, op, payload_bytes, members, root, evens
    if (table := _tables.get(key)) is None:
        table = MessageTable.build(*key)
        _tables[key] = table
    return table


def list_routes(network: Network, groups: Index, connections: IntArray) -> list[Route]:
    """Return the routes of a :class:`MessageTable`'s ``connections`` in each row of workers in ``groups``, in turn."""
    senders, receivers = (groups[:, ranks].ravel().tolist() for ranks in divmod(connections, groups.shape[1]))
    return list(map(network.route, senders, receivers, strict=False))
