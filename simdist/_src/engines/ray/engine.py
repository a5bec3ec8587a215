"""Ray engine for synchronous training, in which each actor hosts a contiguous range of simulated workers.

The actors step their workers themselves and exchange tensors directly (see :mod:`simdist._src.engines.ipc`); the driver
receives one result per step. Actors use one thread by default, and sums follow a fixed pairwise tree over all workers,
so results are bitwise identical to those of the single-process ``inline`` engine for any number of actors.
"""

from __future__ import annotations

import os
from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Any, Literal

import torch
from torch import Tensor

from simdist._src.base.files.block_files import StoredBlock
from simdist._src.base.machine.allocator import release_freed_memory
from simdist._src.base.machine.limits import Capacity, MemoryNeed
from simdist._src.base.machine.numerics_fingerprint import NodeInfo
from simdist._src.base.machine.out_of_memory import format_memory_advice
from simdist._src.engines.checkpoint_state import Archive, SerializedBlock, select_workers
from simdist._src.engines.codec_selection import WireCodecs
from simdist._src.engines.cohort.stacked_block import StackedBlockResolver, block_submesh, make_block_cohort_worker
from simdist._src.engines.engine import BaseEngine, Engine, StepGate, peak_rss_bytes, set_threads
from simdist._src.engines.inline import inline_worker
from simdist._src.engines.ipc.base import Exchange, SingleBlockExchange
from simdist._src.engines.ipc.rendezvous import SECRET_BYTES, PeerEndpoint, connect_peers
from simdist._src.engines.ipc.shared_gpu_transport import SharedGpu, SharedGpuExchange
from simdist._src.engines.ipc.socket_transport import SocketExchange
from simdist._src.engines.ipc.torch_transport import Backend, TorchExchange
from simdist._src.engines.lockstep import BlockResolver, LateSteps, LockstepBlock, PacingCallback, Resolver, StepOutcome
from simdist._src.engines.ray.actors import ActorGroup, check_capacities, return_failures
from simdist._src.engines.ray.checkpoint_transfer import CheckpointActor, restore_states, write_states
from simdist._src.engines.step_reports import StepAssembler, StepReport, StepReporter
from simdist._src.worker.program import MeshShape, Worker
from simdist._src.worker.program.mapped_tensors import map_to_file, map_written_bytes
from simdist._src.worker.program.program import Program
from simdist._src.worker.program.state_serialization import count_bytes

#: Number of steps submitted to the actors ahead of the step whose result the driver is waiting for.
STEPS_AHEAD = 2
MIN_MAPPED_ARCHIVE_BYTES = 2**24


@dataclass(frozen=True)
class StackingMode:
    """How a Ray actor runs its workers: one coroutine each, or all at once on stacked tensors.

    If ``stacked``, ``chunk`` is the number of workers whose gradients are computed at a time; None chooses it
    automatically.
    """

    stacked: bool = False
    chunk: int | None = None


@dataclass(frozen=True)
class ActorSetup:
    """How the actors use their memory.

    Attributes:
        needs: the memory that each actor needs, if known.
        streams: whether they gather one FSDP unit at a time.
        reuses_buffers: whether page faults would cost more than restarting the actors with jemalloc.
    """

    needs: Sequence[MemoryNeed] = ()
    streams: bool = False
    reuses_buffers: bool = False


class BlockActor(CheckpointActor):
    """Ray actor that runs a range of workers, returning user-facing errors as :class:`WorkerFailure` values."""

    def __init__(self, me: int, blocks: Sequence[range], mesh: MeshShape, threads: int, stacking: StackingMode) -> None:
        super().__init__()
        self.blocks = blocks
        self.stacking = stacking
        self.me = me
        self.mesh = mesh
        self.broken = False
        self._parts: Iterator[list[dict[str, Tensor]]] | None = None
        self._reporter = StepReporter(is_first=me == 0)
        self._late = LateSteps()
        set_threads(threads)

    @return_failures
    def start(
        self,
        make_program: Callable[[], Program],
        make_wiring: Callable[[], WireCodecs],
        seed: int,
        make_hold: Callable[[], PacingCallback] | None,
        endpoints: Sequence[PeerEndpoint],
        secret: bytes,
        transport: Literal["sockets"] | Backend = "sockets",
        device: str = "cpu",
    ) -> None:
        """Connect to the other actors at their ``endpoints``, and create this actor's workers."""
        # Connect first, because building the program may take minutes longer on some nodes. Keep the connections on
        # self to outlive an error; otherwise peers would report a disconnect before the driver sees the cause.
        self.exchange = self._join(endpoints, secret)
        hosts = [endpoint.host for endpoint in endpoints]
        if transport != "sockets" and isinstance(self.exchange, SocketExchange):
            self.exchange = TorchExchange(self.exchange, transport, hosts)
        elif device == "cuda" and torch.cuda.is_available() and isinstance(self.exchange, SocketExchange):
            self.exchange = SharedGpuExchange(self.exchange, SharedGpu())
        self.exchange.machines = hosts
        program = make_program()
        workers, resolver = self._workers(make_wiring(), seed)
        self.block = LockstepBlock(program, workers, resolver, make_hold() if make_hold else None)
        self.block.start()

    def _workers(self, wiring: WireCodecs, seed: int) -> tuple[list[Worker], Resolver]:
        indices = self.blocks[self.me]
        if self.stacking.stacked:
            cohort = make_block_cohort_worker(self.mesh, indices, seed, self.stacking.chunk)
            cohort.ops.sends_whole_stacks = wiring.are_passes_elementwise
            return [cohort], StackedBlockResolver(self.mesh, wiring, self.exchange)
        resolver = BlockResolver(self.mesh, wiring, self.exchange)
        return [inline_worker(self.mesh, index, seed, resolver.memory) for index in indices], resolver

    def _join(self, endpoints: Sequence[PeerEndpoint], secret: bytes) -> Exchange:
        if not endpoints:
            return SingleBlockExchange(self.mesh.workers)
        return SocketExchange(self.blocks, self.me, connect_peers(self.listening, endpoints, self.me, secret))

    @return_failures
    def step(self, step: int) -> list[StepReport]:
        """Launch one training step, and return the reports that are due. On a GPU, these are of earlier steps."""
        if self.broken:
            # This step was queued before an earlier one failed; running it would desynchronize the peers.
            return []
        self.broken = True
        outcomes = self._late.add(self.block.launch(step))
        self.broken = False
        return [*map(self._reporter.report, outcomes)]

    @return_failures
    def finish_steps(self) -> list[StepReport]:
        """Return the reports of all steps that :meth:`step` has not reported yet."""
        return [*map(self._reporter.report, self._late.drain())]

    @return_failures
    def save(self) -> bytes:
        """Return the serialized state of this actor's workers."""
        return self.block.save(self.blocks[self.me])

    @return_failures
    def serialize(self) -> bytes | memoryview:
        """Like :meth:`save`, but put a large archive in a temporary file, so that the state is not in memory twice."""
        saved = self.block.export(self.blocks[self.me])
        data = None
        if count_bytes(saved.states) >= MIN_MAPPED_ARCHIVE_BYTES:
            release_freed_memory()  # otherwise the file's pages would come on top of the step's freed buffers
            data = map_written_bytes(saved.write)
        return saved.to_bytes() if data is None else data.numpy().data

    @return_failures
    def restore(self, blocks: Sequence[Archive], step: int) -> None:
        """Restore this actor's workers from the checkpoint parts (``blocks``) that contain them, after ``step``."""
        self.block.restore(blocks, self.blocks[self.me], step)

    @return_failures
    def gather_next_parameters(self) -> dict[str, Tensor] | None:
        """Return the next part of the full model on actor 0, and an empty part on others. None follows the last."""
        self._parts = self._parts or self.block.iter_parameters()
        if (part := next(self._parts, None)) is None:
            self._parts = None
            return None
        return compact_params(self.block.workers[0].ops.plain(part[0])) if self.me == 0 else {}


def compact_params(params: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return CPU tensors that own their storage. Ray would send a unit's whole buffer with each view of it."""
    return {name: x.to("cpu", copy=x.nbytes < x.untyped_storage().nbytes()) for name, x in params.items()}


def add_parameters(params: dict[str, Tensor], part: Mapping[str, Any]) -> None:
    """Add the next part of a model to ``params``. A model that comes in parts need not fit in this process's memory."""
    keep = map_to_file if params else lambda x: x
    params |= {name: keep(torch.as_tensor(x)) for name, x in part.items()}


class ActorEngine(BaseEngine):
    """Base class for engines whose workers run in a group of Ray actors."""

    _group: ActorGroup

    @abstractmethod
    def store_parameters(self) -> Iterator[Any]:
        """Like :meth:`parameters`, but yield references to the model's parts in Ray's object store."""

    def nodes(self) -> list[NodeInfo]:
        return self._group.describe_nodes()

    def describe_resources(self) -> str:
        return self._group.describe()

    def peak_rss_bytes(self) -> int:
        peaks: list[int] = self._group.call("peak_rss_bytes")
        return sum(peaks) + peak_rss_bytes()

    def peak_gpu_bytes(self) -> int:
        peaks: list[int] = self._group.call("peak_gpu_bytes")
        return sum(peaks)

    def close(self) -> None:
        self._group.close()


class RayEngine(ActorEngine, Engine):
    """Engine for synchronous training that divides the workers among Ray actors, locally or on an existing cluster.

    Args:
        make_program: picklable function that builds the program in each actor, given ``streams=True`` if they stream.
        make_wiring: picklable function that builds the codecs in each actor, where user files may have other paths.
        make_hold: builds each actor's callback that sleeps to slow the run to simulated time, if requested.
        blocks, device, threads, address, squeeze: see :class:`simdist._src.engines.ray.actors.ActorGroup`.
        ports: port range for connections between actors (see
            :func:`simdist._src.engines.ipc.rendezvous.parse_port_range`).
        transport: the setting ``engine.transport``.
        select_setup: given each actor's memory, returns what the actors need of it, and whether they stream.

    Attributes:
        streams: whether the actors were asked to stream.
    """

    def __init__(
        self,
        make_program: Callable[..., Program],
        mesh: MeshShape,
        make_wiring: Callable[[], WireCodecs],
        seed: int,
        blocks: Sequence[range],
        *,
        make_hold: Callable[[], PacingCallback] | None = None,
        device: str = "cpu",
        threads: int = 1,
        stacking: StackingMode = StackingMode(),
        address: str | None = None,
        squeeze: bool = False,
        ports: str | None = None,
        transport: str | None = None,
        select_setup: Callable[[list[list[Capacity]]], ActorSetup] = lambda capacities: ActorSetup(),
    ) -> None:
        if stacking.stacked:
            for block in blocks:
                block_submesh(mesh, block)
        memory_advice = format_memory_advice(stacking.stacked, stacking.chunk, len(blocks))
        self._group = ActorGroup(blocks, device, address, threads, memory_advice, squeeze, mesh.shards)
        self._actor_args = (list(blocks), mesh, threads, stacking)
        self._make_program = make_program
        self._select_setup = select_setup
        self.streams = False
        self._start_args = (make_wiring, seed, make_hold)
        self._ports = ports
        self._transport = transport
        self._device = device
        self._assembler = StepAssembler(mesh, blocks)

    def start(self) -> None:
        self._group.start(BlockActor, *self._actor_args)
        capacities = self._group.call("list_capacities")
        setup = self._select_setup(capacities)
        self.streams = setup.streams
        if setup.needs:
            check_capacities(setup.needs, capacities)
        if setup.reuses_buffers:
            self._group.restart_with_jemalloc(BlockActor, *self._actor_args)
        make_program = partial(self._make_program, streams=True) if setup.streams else self._make_program
        self._transport = self._group.select_transport(self._transport)
        endpoints = self._group.open_listeners(self._ports)
        secret = os.urandom(SECRET_BYTES)
        self._group.call("start", make_program, *self._start_args, endpoints, secret, self._transport, self._device)
        self._group.print_notices()

    def describe_resources(self) -> str:
        transport = f", connected by {self._transport}" if len(self._group.blocks) > 1 else ""
        return super().describe_resources() + transport

    def steps(self, first: int, last: int, may_begin: StepGate = lambda step: True) -> Iterator[StepOutcome]:
        ahead: list[list[Any]] = []
        unreported = 0

        def receive(reports: Sequence[Sequence[StepReport]]) -> list[StepOutcome]:
            nonlocal unreported
            outcomes = self._assembler.receive(reports)
            unreported -= len(outcomes)
            return outcomes

        for step in takewhile(may_begin, range(first, last + 1)):
            ahead.append(self._group.submit("step", step))
            unreported += 1
            if len(ahead) > STEPS_AHEAD:
                yield from receive(self._group.wait_for(ahead.pop(0)))
        for submitted in ahead:
            yield from receive(self._group.wait_for(submitted))
        if unreported:
            yield from receive(self._group.call("finish_steps"))

    def save(self) -> Iterator[SerializedBlock]:
        # Fetch one block at a time to bound the driver's memory.
        for index, workers in enumerate(self._group.blocks):
            yield SerializedBlock(workers, self._group.call_one(index, "save"))

    def write(self, folder: Path) -> list[tuple[range, StoredBlock]]:
        return write_states(self._group, folder)

    def restore(self, parts: Sequence[SerializedBlock], step: int) -> None:
        restore_states(self._group, parts, select_workers, step)

    @property
    def intact_after(self) -> int | None:
        """Always None: no consistent state can be saved after a failure, since other actors may be in mid-step."""
        return None

    def parameters(self) -> dict[str, Tensor]:
        params: dict[str, Tensor] = {}
        while (part := self._group.call("gather_next_parameters")[0]) is not None:
            add_parameters(params, part)
        return params

    def store_parameters(self) -> Iterator[Any]:
        while (reference := self._group.call("store_result", "gather_next_parameters")[0]) is not None:
            yield reference
