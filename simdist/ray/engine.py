"""The Ray engine for lock-step programs: actors that each hold a block of workers.

The actors run the lock-step loop by themselves and exchange tensors among each other (see
``socket_transport.py``); the driver hears from them once per step. One thread per actor by default, sums by
the pairwise tree over all workers: the bits are those of the inline engine for any number of actors.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from simdist.engines.checkpoint_state import SavedPart
from simdist.engines.codec_selection import Wiring
from simdist.engines.cohort.stacked_block import StackedBlockResolver, block_cohort, part_of_mesh
from simdist.engines.engine import Engine, MayBegin, peak_rss_bytes, set_threads
from simdist.engines.inline import inline_worker
from simdist.engines.ipc.base import Alone, Exchange
from simdist.engines.ipc.rendezvous import SECRET, Door, chosen_address, meet, open_door, refuse_shared_addresses
from simdist.engines.ipc.socket_transport import SocketExchange
from simdist.engines.lockstep import BlockResolver, Hold, LockstepBlock, Resolver, StepOutcome
from simdist.errors import SimdistError
from simdist.machine.numerics_fingerprint import Node
from simdist.machine.out_of_memory import what_helps
from simdist.program import MeshShape, Worker
from simdist.program.program import Program
from simdist.ray.actors import Actor, ActorGroup, Failure

#: Steps that the actors are told to run ahead of the one that the driver reads.
AHEAD = 2


@dataclass(frozen=True)
class Stacking:
    """How an actor runs its block: a coroutine per worker, or one stacked cohort (``chunk``: see EngineSettings)."""

    stacked: bool = False
    chunk: int | None = None


class BlockActor(Actor):
    """One block of workers in one process. Methods return a :class:`Failure` instead of raising for users' errors."""

    def __init__(self, me: int, blocks: Sequence[range], mesh: MeshShape, threads: int, stacking: Stacking) -> None:
        self.blocks = blocks
        self.stacking = stacking
        self.me = me
        self.mesh = mesh
        self.broken = False
        set_threads(threads)

    def node(self) -> tuple[str, str]:
        """Return the id of this node and Ray's address of it, so that the driver can decide how blocks meet."""
        import ray

        return str(ray.get_runtime_context().get_node_id()), str(ray.util.get_node_ip_address())

    def open_door(self, ports: str | None, loopback: bool) -> Door | Failure:
        """Take connections of other blocks from now on, and return where.

        Args:
            ports: a range to take one of.
            loopback: whether all blocks are on this node.
        """
        import ray

        try:
            host = "127.0.0.1" if loopback else chosen_address() or ray.util.get_node_ip_address()
            self.listening, door = open_door(host, ports)
        except SimdistError as error:
            return Failure(error)
        return door

    def start(
        self,
        make_program: Callable[[], Program],
        make_wiring: Callable[[], Wiring],
        seed: int,
        make_hold: Callable[[], Hold] | None,
        doors: Sequence[Door],
        secret: bytes,
    ) -> Failure | None:
        """Join the other blocks, which take connections at their doors, and make this block's workers."""
        try:
            # first, as one node may take minutes longer to make its program; held here, as connections have to outlive
            # an error: others would tell of a lost one before the driver hears why
            self.exchange = self._join(doors, secret)
            program = make_program()
            workers, resolver = self._workers(make_wiring(), seed)
            self.block = LockstepBlock(program, workers, resolver, make_hold() if make_hold else None)
            self.block.start()
        except SimdistError as error:
            return Failure(error)
        return None

    def _workers(self, wiring: Wiring, seed: int) -> tuple[list[Worker], Resolver]:
        mine = self.blocks[self.me]
        if self.stacking.stacked:
            cohort = block_cohort(self.mesh, mine, seed, self.stacking.chunk)
            return [cohort], StackedBlockResolver(self.mesh, wiring, self.exchange)
        workers = [inline_worker(self.mesh, index, seed) for index in mine]
        return workers, BlockResolver(self.mesh, wiring, self.exchange)

    def _join(self, doors: Sequence[Door], secret: bytes) -> Exchange:
        if not doors:
            return Alone(self.mesh.workers)
        return SocketExchange(self.blocks, self.me, meet(self.listening, doors, self.me, secret))

    def step(self, step: int) -> StepOutcome | Failure | None:
        """Run one step; only the first block reports what it did, since all did the same."""
        if self.broken:
            # asked for ahead of the step that failed: to begin it would confuse the others, who are told by the driver
            return None
        self.broken = True
        try:
            outcome = self.block.step(step)
        except SimdistError as error:
            return Failure(error)
        self.broken = False
        return outcome if self.me == 0 else None

    def save(self) -> bytes | Failure:
        """Return the states of this block's workers."""
        try:
            return self.block.save(self.blocks[self.me])
        except SimdistError as error:
            return Failure(error)

    def restore(self, blocks: Sequence[Any], step: int) -> Failure | None:
        """Go on from saved states.

        Args:
            blocks: references to what the blocks of the run that was saved had been, those of this block's workers.
            step: the step after which they were saved.
        """
        import ray

        try:
            self.block.restore(ray.get(list(blocks)), self.blocks[self.me], step)
        except SimdistError as error:
            return Failure(error)
        return None

    def parameters(self) -> dict[str, Tensor] | Failure | None:
        """Return the full parameters, from the first block."""
        try:
            found = self.block.parameters()
        except SimdistError as error:
            return Failure(error)
        return {name: x.cpu() for name, x in found.items()} if self.me == 0 else None


class RayEngine(Engine):
    """Blocks of workers on Ray actors, on an embedded Ray or an existing one.

    Args:
        make_program: makes the program in each actor (a picklable function).
        make_wiring: the same for codecs, which may be in files of the node's.
        make_hold: makes each actor's pacing, for paced runs.
        blocks, device, threads, address, squeeze: see :class:`simdist.ray.actors.ActorGroup`.
        ports: at which actors take connections of each other (see :func:`simdist.engines.ipc.rendezvous.port_range`).
    """

    def __init__(
        self,
        make_program: Callable[[], Program],
        mesh: MeshShape,
        make_wiring: Callable[[], Wiring],
        seed: int,
        blocks: Sequence[range],
        *,
        make_hold: Callable[[], Hold] | None = None,
        device: str = "cpu",
        threads: int = 1,
        stacking: Stacking = Stacking(),
        address: str | None = None,
        squeeze: bool = False,
        ports: str | None = None,
    ) -> None:
        if stacking.stacked:
            for block in blocks:
                part_of_mesh(mesh, block)
        helps = what_helps(stacking.stacked, stacking.chunk, len(blocks))
        self._group = ActorGroup(blocks, device, address, threads, helps, squeeze, mesh.shards)
        self._actor_args = (list(blocks), mesh, threads, stacking)
        self._start_args = (make_program, make_wiring, seed, make_hold)
        self._ports = ports

    def start(self) -> None:
        self._group.start(BlockActor, *self._actor_args)
        doors: list[Door] = []
        if len(self._group.blocks) > 1:
            nodes = self._group.call("node")
            doors = self._group.call("open_door", self._ports, len(set(nodes)) == 1)
            refuse_shared_addresses(doors, [address for _, address in nodes])
        self._group.call("start", *self._start_args, doors, os.urandom(SECRET))

    def steps(self, first: int, last: int, may_begin: MayBegin = lambda step: True) -> Iterator[StepOutcome]:
        ahead: list[list[Any]] = []
        for step in range(first, last + 1):
            if not may_begin(step):
                break
            ahead.append(self._group.begin("step", step))
            if len(ahead) > AHEAD:
                yield self._group.results(ahead.pop(0))[0]
        while ahead:
            yield self._group.results(ahead.pop(0))[0]

    def save(self) -> Iterator[SavedPart]:
        # one by one: the driver never holds more than one block
        for index, workers in enumerate(self._group.blocks):
            data: bytes = self._group.results([self._group.begin_one(index, "save")], [index])[0]
            yield SavedPart(workers, data)

    def restore(self, parts: Sequence[SavedPart], step: int) -> None:
        import ray

        wanted: dict[int, list[Any]] = {index: [] for index in range(len(self._group.blocks))}
        for held, data in parts:
            reference = ray.put(data)
            for index, block in enumerate(self._group.blocks):
                if block.start < held.stop and held.start < block.stop:
                    wanted[index].append(reference)
        self._group.results([self._group.begin_one(i, "restore", mine, step) for i, mine in wanted.items()])

    @property
    def intact_after(self) -> int | None:
        """Other blocks may be in the middle of a step that has failed in one."""
        return None

    def parameters(self) -> dict[str, Tensor]:
        found: dict[str, Tensor] = self._group.call("parameters")[0]
        return {name: torch.as_tensor(x) for name, x in found.items()}

    def nodes(self) -> list[Node]:
        return self._group.described()

    def peak_rss_bytes(self) -> int:
        peaks: list[int] = self._group.call("peak_rss_bytes")
        return sum(peaks) + peak_rss_bytes()

    def close(self) -> None:
        self._group.close()
