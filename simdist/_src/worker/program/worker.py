"""``Worker``: the object through which a simulated rank communicates, computes gradients and spends simulated time."""

from __future__ import annotations

from collections.abc import Coroutine, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import inf
from typing import TYPE_CHECKING, Any, Literal, SupportsIndex

from simdist._src.base.compute_types import MATMUL_DTYPES, OP_CLASSES, MatmulDtype, OpClass, PassOperators, Scope
from simdist._src.base.errors import ProgramError
from simdist._src.worker.program.concurrency import together as together
from simdist._src.worker.program.mesh import Axis, Mesh, MeshShape
from simdist._src.worker.program.nonblocking import Handle, begin_transfer
from simdist._src.worker.program.requests import Compute, Message, Receive, Send, Sleep
from simdist._src.worker.program.suspend import issue_request
from simdist._src.worker.program.transfer_labels import ExchangeOptions, Label, Wire, cached_label
from simdist._src.worker.program.worker_ops import Gradients as Gradients
from simdist._src.worker.program.worker_ops import PackFn as PackFn
from simdist._src.worker.program.worker_ops import UsageHint as UsageHint
from simdist._src.worker.program.worker_ops import WorkerOps as WorkerOps

if TYPE_CHECKING:  # Code that only analyzes bytes and timing should not have to import torch.
    from torch import Tensor


@dataclass(frozen=True, eq=False)
class Worker:
    """One simulated rank's interface for collectives, messages, gradient computation and simulated compute time.

    Attributes:
        index: Global rank, from 0 to ``count - 1``. None if this object runs many ranks as one batch of tensors.
        count: Total number of workers (the world size).
        mesh: The worker's process groups, by mesh axis (see :class:`simdist._src.worker.program.mesh.Mesh`).
        seed: The scenario's seed. Random streams are keyed by (seed, worker, purpose, step).
        dealer: The original FSDP process group if :meth:`with_whole_matrices` has replaced ``mesh.shards``, else None.
        peers: Maps the ranks passed to :meth:`send` and :meth:`receive` to global ranks. None if they are global ranks.
        pipeline: The global rank of this worker's counterpart in each pipeline stage. Set by :meth:`within_stage`.
    """

    index: int | None
    count: int
    mesh: Mesh
    seed: int
    ops: WorkerOps
    observations: list[dict[str, Any]] = field(default_factory=list)
    measures: bool = False
    dealer: Axis | None = None
    peers: Sequence[int] | None = None
    pipeline: Sequence[int] | None = None

    def labelled(
        self, purpose: str, tensor: str = "", wire: Wire = "factors", encoding: str = "", method: str = ""
    ) -> Worker:
        """Return a copy of the worker that logs its operations under ``purpose``, a reason such as ``"grad_reduce"``.

        ``tensor`` and ``method`` name the tensor and the optimizer. ``wire`` selects the codec by kind of tensor, such
        as ``grads`` or ``factors`` (low-rank matrices). For already encoded tensors, ``encoding`` names the codec.
        """
        old = self.mesh.workers.label
        return self._with_label(
            cached_label(purpose, tensor, wire, encoding, None, None, method, old.options, old.scope)
        )

    def with_options(self, options: ExchangeOptions) -> Worker:
        """Return a copy of the worker with new communication ``options``, such as whether replicas send padding."""
        return self._with_label(replace(self.mesh.workers.label, options=options))

    @property
    def scope(self) -> Scope | None:
        """The parameters whose gradients this worker's operations wait for, as set by :meth:`with_scope`."""
        return self.mesh.workers.label.scope

    def with_scope(self, scope: Scope | None) -> Worker:
        """Return a copy of the worker whose operations can overlap with backward in simulated time.

        ``scope`` names the parameters that the operations use. An operation waits only for those parameters' gradients
        and for earlier operations on those parameters. If ``scope`` is None, it waits for all earlier operations.
        """
        old = self.mesh.workers.label
        if scope is old.scope:
            return self
        label = cached_label(
            old.purpose, old.tensor, old.wire, old.encoding, None, None, old.method, old.options, scope
        )
        return self._with_label(label)

    def _with_label(self, label: Label) -> Worker:
        mesh = self.mesh.labelled(label)
        # Faster than dataclasses.replace(); every worker calls this about twenty times per step.
        rest = self.observations, self.measures, self.dealer, self.peers, self.pipeline
        return Worker(self.index, self.count, mesh, self.seed, self.ops, *rest)

    def measuring(self, now: bool) -> Worker:
        """Return a copy of the worker with optimizer diagnostics turned on (``now=True``) or off."""
        return replace(self, measures=now)

    def observe(self, **values: Any) -> None:
        """Log named tensors or numbers as one row of the run's ``diagnostics.parquet``."""
        self.observations.append(values)

    def with_whole_matrices(self) -> Worker:
        """Return a copy of the worker whose collectives across FSDP shards are no-ops, for updating unsplit matrices.

        Use it for a parameter such as ``[experts, rows, columns]`` that is sharded along its first dimension, so that
        each rank holds different, complete matrices.
        """
        mesh = replace(self.mesh, shards=replace(self.mesh.shards, size=1))
        return replace(self, mesh=mesh, dealer=self.mesh.shards)

    def dealt(self, x: Tensor, dim: int) -> Tensor:
        """Return this rank's slice of ``x``, which has one entry per weight matrix (such as per expert) along ``dim``.

        ``dim`` must be negative. Only a worker from :meth:`with_whole_matrices` slices ``x``; others return all of it.
        """
        return x if self.dealer is None else self.dealer.share(x, dim)

    def within(self, axis: Literal["replicas", "shards"]) -> Worker:
        """Return a copy of the worker that communicates only across data-parallel replicas, or only across FSDP shards.

        The other axis gets size one, so its collectives are no-ops: ``within("shards")`` is a replica that trains
        independently. ``mesh.workers`` still spans all workers, for diagnostics.
        """
        if axis in self._within:
            return self._within[axis]
        mesh = self.mesh
        other = mesh.shards if axis == "replicas" else mesh.replicas
        collapsed = Axis(other.name, 1, 0, other.take, other.label)
        replicas, shards = (mesh.replicas, collapsed) if axis == "replicas" else (collapsed, mesh.shards)
        rest = self.seed, self.ops, self.observations, self.measures, self.dealer, self.peers, self.pipeline
        self._within[axis] = Worker(self.index, self.count, Mesh(replicas, shards, mesh.workers, mesh.stages), *rest)
        return self._within[axis]

    @cached_property
    def _within(self) -> dict[str, Worker]:
        """The cache of :meth:`within`: copies of this worker that communicate along one mesh axis, by axis name."""
        return {}

    def among(self, replicas: Sequence[int]) -> Worker:
        """Return a copy of the worker whose collectives and validation span a subgroup, as with ``dist.new_group``.

        ``replicas`` lists ranks of ``mesh.replicas`` and must include this worker's rank. The subgroup ranks them in
        ascending order. The global rank, the world size and the ranks for send and receive do not change. Your
        ``Schedule`` subclass must set ``uniform = False``, which lets ranks issue different operations.
        """
        mesh = self.mesh.among(replicas)
        if mesh is self.mesh:
            return self
        assert mesh.workers.index is not None
        return replace(self, mesh=mesh, ops=self.ops.split_evaluation(mesh.workers.index, mesh.workers.size))

    def within_stage(self, shape: MeshShape) -> Worker:
        """Return a copy of the worker that treats its pipeline stage as the whole world, for pipeline-unaware code.

        ``shape`` gives the sizes of the full device mesh. The rank, the world size and the ranks for send and receive
        become local to the stage. Use ``mesh.stages`` or :meth:`across_stages` to reach other stages.
        """
        assert self.index is not None
        peers = shape.group("stage_workers", self.index)
        pipeline = shape.group("stages", self.index)
        index = shape.place("stage_workers", self.index)
        count = len(peers)
        mesh = replace(
            self.mesh,
            workers=Axis.from_rank("stage_workers", count, index, self.mesh.workers.label),
            stages=Axis.from_rank("stages", shape.stages, pipeline.index(self.index), self.mesh.workers.label),
        )
        ops = self.ops.renumber(index, count)
        return replace(self, index=index, count=count, mesh=mesh, ops=ops, peers=peers, pipeline=pipeline)

    def across_stages(self) -> Worker:
        """Return a copy for which ``send(s, x)`` and ``receive(s)`` address this worker's peer in pipeline stage s."""
        rest = self.observations, self.measures, self.dealer, self.pipeline, self.pipeline
        return Worker(self.index, self.count, self.mesh, self.seed, self.ops, *rest)

    def without_stages(self) -> Worker:
        """Return a copy whose collectives across pipeline stages are no-ops."""
        return replace(self, mesh=replace(self.mesh, stages=replace(self.mesh.stages, size=1, index=0)))

    def alone(self) -> Worker:
        """Return a copy of the worker with world size 1, whose collectives are no-ops.

        A parameter server runs its optimizer this way. This object must represent a single rank (``index`` is set).
        """
        return replace(self, mesh=self.mesh.alone(), count=1, ops=self.ops.alone())

    async def compute(
        self,
        flops: float,
        what: str = "",
        *,
        memory_bytes: float = 0.0,
        work: OpClass = "training",
        format: MatmulDtype = "",
        kernels: int = 0,
        numbers: int = 0,
        always: bool = False,
    ) -> None:
        """Spend the simulated time of ``flops`` FLOPs and ``memory_bytes`` of memory traffic; compute nothing.

        The operators of an optimizer or compressor are counted, so its calls add only what they have in excess of that.

        Args:
            what: Human-readable name of the operation.
            work: Selects the device throughput, such as ``training`` (forward and backward matmuls) or ``elementwise``.
            format: The dtype of the matmul operands.
            kernels: Number of kernel launches, for kernels that may be too small to hide the launch overhead.
            numbers: Number of elements compressed, for compression work.
            always: Record the operation even if it takes no time, such as to mark the start of a backward pass.

        Raises:
            ProgramError: If ``work`` or ``format`` is unknown, or an amount is negative or not finite.
        """
        if work not in OP_CLASSES or format not in MATMUL_DTYPES:
            raise ProgramError(
                f"got work {work!r} in format {format!r} for {what!r}; expected one of {', '.join(OP_CLASSES)} in one "
                f"of {', '.join(filter(None, MATMUL_DTYPES))}, or no format"
            )
        if not (0 <= flops < inf and 0 <= memory_bytes < inf and 0 <= kernels < inf):
            raise ProgramError(
                f"got {flops} operations, {memory_bytes} bytes and {kernels} kernels for {what!r}; expected finite, "
                "non-negative amounts"
            )
        if always or flops > 0 or memory_bytes > 0:
            label = self.mesh.workers.label
            await issue_request(Compute(float(flops), float(memory_bytes), what, label, work, format, kernels, numbers))

    async def compute_pass(
        self, flops: float, what: str, memory_bytes: float, format: MatmulDtype, operators: PassOperators | None
    ) -> None:
        """Spend the simulated time of a forward or backward pass named ``what``. Even a zero-cost pass is recorded.

        ``memory_bytes`` is memory traffic. ``format`` is the matmul dtype. ``operators`` itemizes the cost by operator.
        """
        label = self.mesh.workers.label
        request = Compute(float(flops), float(memory_bytes), what, label, format=format, operators=operators)
        await issue_request(request)

    async def sleep(self, seconds: float) -> None:
        """Idle for ``seconds`` of simulated time."""
        if not 0 <= seconds < inf:
            raise ProgramError(f"got a sleep of {seconds} seconds; expected a finite, non-negative duration")
        await issue_request(Sleep(float(seconds)))

    async def begin(self, transfer: Coroutine[Any, Any, Any], tag: int = 0) -> Handle:
        """Start the collectives of ``transfer`` without blocking and return a handle, as with ``async_op=True``.

        ``transfer`` is a call that has not been awaited, such as ``worker.mesh.replicas.mean(x)``, and ``tag`` tells
        concurrent transfers apart. ``await handle.wait()`` returns the result once it has arrived in simulated time, in
        this or a later step. Transfers run in the order of issue; their encoding and decoding time is charged
        immediately. Training results must not depend on timing: leave ``Schedule.timeless`` at its default, True.
        """
        return await begin_transfer(transfer, tag)

    async def send(
        self,
        to: int,
        tensor: Tensor,
        *,
        tag: str = "",
        wait: bool = True,
        note: Any = None,
        queued: bool = False,
        note_bytes: int = 0,
    ) -> None:
        """Send a tensor to worker ``to``. With ``wait``, block until the message has arrived.

        ``note`` is extra data, such as a step number or model buffers, and is never compressed. The note counts as
        ``note_bytes`` bytes, so include the size of any buffers. ``queued`` messages with the same receiver and tag
        leave in order, as on a single connection. Other messages are sent concurrently and share the bandwidth.
        """
        label = self.mesh.workers.label
        await issue_request(Send(self._resolve_peer(to, tag), tensor, tag, bool(wait), label, note, queued, note_bytes))

    async def receive(self, source: int | None = None, *, tag: str | None = None) -> Message:
        """Wait for a message from worker ``source``, or for the earliest message from any worker if it is None."""
        message: Message = await issue_request(
            Receive(None if source is None else self._resolve_peer(source, "" if tag is None else tag), tag)
        )
        return message

    async def poll(self, tag: str, timeout: float = 0.0) -> Message | None:
        """Return the earliest message with ``tag`` from any worker, or None if none arrives in ``timeout`` seconds."""
        if not 0 <= timeout < inf:
            raise ProgramError(f"got a timeout of {timeout} seconds; expected a finite, non-negative duration")
        message: Message | None = await issue_request(Receive(None, tag, float(timeout)))
        return message

    async def read_clock(self) -> float:
        """Return the simulated time in seconds."""
        now: float | None = await issue_request(Sleep(0.0))
        if now is None:
            raise ProgramError("got a call of read_clock(); expected a schedule with timeless = False")
        return now

    def _resolve_peer(self, worker: Any, tag: Any) -> int:
        """Return the global rank of ``worker``, the peer of a send or receive; check its type and that of ``tag``."""
        if not (isinstance(worker, (int, SupportsIndex)) and isinstance(tag, str)):
            raise ProgramError(
                f"got a message with worker {worker!r} and tag {tag!r}; expected an integer and a string"
            )
        return int(worker) if self.peers is None else self.peers[int(worker)]
