"""The workers of a log that issue the same operations, apart from the peers and process groups that these involve.

A *channel* is a process group, or a sender and receiver of messages. A worker's *role* in a channel identifies it among
the worker's own channels, so that workers with equal programs have the same roles.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable
from dataclasses import replace
from typing import NamedTuple, TypeAlias

import numpy as np

from simdist._src.clock.communication.descriptors import CollectiveOp, ReceiveOp, SendOp, WaveOps
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.timing.event.types import MeshGroups, Op
from simdist._src.clock.timing.graph.tasks import StepGraph
from simdist._src.worker.program.mesh_shape import parse_axis

#: The operation, payload bytes and root of fused collectives.
Transfer: TypeAlias = "tuple[str, int, int]"
#: A mesh axis or subgroup, or ``("to", worker)`` or ``("from", worker)``.
_Partner: TypeAlias = "str | tuple[str, int | None]"


class AsymmetryError(Exception):
    """Raised if some workers cannot stand for the others, so that all must be simulated."""


class Channel(NamedTuple):
    """Process group ``number`` of ``axis``, or with an empty axis, a sender and a receiver."""

    axis: str
    number: int
    members: tuple[int, ...]


class WorkerRoles:
    """The programs and channels of a log's workers. They do not depend on the network.

    Args:
        list_graphs: returns the task graphs of a worker's steps.

    Attributes:
        programs: for each worker, the first one that has an equal program.
        channels: each worker's channel in each of its roles.
        transfers: the fused collectives of each process group.
        has_messages: whether any worker sends a message.

    Raises:
        AsymmetryError: if all programs differ, or the order of arrivals decides which message a worker receives.
    """

    def __init__(self, log: EventLog, groups: MeshGroups, list_graphs: Callable[[int], Iterable[StepGraph]]) -> None:
        self._log = log
        self.has_messages = any(isinstance(op, SendOp) for wave in log.waves for op in wave)
        self._numbers: dict[Hashable, int] = {}
        self._partners = list(map(_list_own_partners, log.waves))
        patterns = [self._number(tuple(map(_remove_partner, wave))) for wave in log.waves]
        self._patterns = np.array(patterns, dtype=np.int64)
        described = [self._describe_program(worker) for worker in range(len(log.wave_indices))]
        first: dict[Hashable, int] = {}
        self.programs = [first.setdefault(program, worker) for worker, (program, _) in enumerate(described)]
        if len(first) == len(described):
            raise AsymmetryError
        by_role = {worker: _list_transfers(list_graphs(worker), described[worker][1]) for worker in first.values()}
        self.channels: list[dict[Hashable, Channel]] = []
        self.transfers: dict[Channel, set[Transfer]] = defaultdict(set)
        for worker, (_, roles) in enumerate(described):
            transfers = by_role[self.programs[worker]]
            partners = {role: role for role in transfers} | {role: partner for partner, role in roles.items()}
            self.channels.append({role: _find_channel(groups, worker, partner) for role, partner in partners.items()})
            for role, role_transfers in transfers.items():
                self.transfers[self.channels[worker][role]] |= role_transfers

    def _number(self, value: Hashable) -> int:
        return self._numbers.setdefault(value, len(self._numbers))

    def _describe_program(self, worker: int) -> tuple[Hashable, dict[_Partner, int]]:
        """Return a key for a worker's program, and the roles of its peers and subgroups, numbered by first use."""
        issued = self._log.wave_indices[worker]
        patterns = self._patterns.copy()
        roles: dict[_Partner, int] = {}
        for wave in filter(self._partners.__getitem__, dict.fromkeys(issued)):
            own = [roles.setdefault(partner, len(roles)) for partner in self._partners[wave]]
            patterns[wave] = self._number((int(patterns[wave]), *own))
        steps = [(end, step) for end, reports in self._log.reports[worker].items() for step, _ in reports]
        return (patterns[np.asarray(issued, dtype=np.intp)].tobytes(), *steps, worker in self._log.ended), roles


def _list_own_partners(wave: WaveOps) -> list[_Partner]:
    return [partner for partner in map(_find_own_partner, wave) if partner is not None]


def _find_own_partner(op: Op) -> _Partner | None:
    """Return the peer or subgroup of an operation, whose name may differ between workers that do the same."""
    if isinstance(op, SendOp):
        return "to", op.to
    if isinstance(op, ReceiveOp):
        if op.source is None or op.timeout is not None:
            raise AsymmetryError
        return "from", op.source
    if isinstance(op, CollectiveOp) and parse_axis(op.axis)[1] is not None:
        return op.axis
    return None


def _remove_partner(op: Op) -> Op:
    if isinstance(op, SendOp):
        return replace(op, to=0)
    if isinstance(op, ReceiveOp):
        return replace(op, source=0)
    if isinstance(op, CollectiveOp) and parse_axis(op.axis)[1] is not None:
        return replace(op, axis="", then=op.then and replace(op.then, axis=""))
    return op


def _list_transfers(graphs: Iterable[StepGraph], roles: dict[_Partner, int]) -> dict[Hashable, set[Transfer]]:
    """Return a worker's fused collectives by role. The role in a whole mesh axis is that axis."""
    transfers: dict[Hashable, set[Transfer]] = defaultdict(set)
    for graph in graphs:
        for task in graph.tasks:
            if (op := task.collective) is not None:
                transfers[roles.get(op.axis, op.axis)].add((op.op, task.payload_bytes, op.root))
    return transfers


def _find_channel(groups: MeshGroups, worker: int, partner: object) -> Channel:
    if isinstance(partner, str):
        return Channel(partner, groups.index_of(partner, worker), groups.group_of(partner, worker))
    assert isinstance(partner, tuple)
    direction, peer = partner
    if peer == worker or not 0 <= peer < len(groups.by_axis["workers"][0]):
        raise AsymmetryError
    return Channel("", 0, (worker, peer) if direction == "to" else (peer, worker))
