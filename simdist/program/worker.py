"""The worker handle, through which training code communicates, computes gradients and simulates compute time."""

from __future__ import annotations

from collections.abc import Coroutine, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import inf
from typing import TYPE_CHECKING, Any, Literal, SupportsIndex

from simdist.compute_types import MATMUL_DTYPES, OP_CLASSES, MatmulDtype, OpClass, PassOperators, Scope
from simdist.errors import ProgramError
from simdist.program.concurrency import together as together
from simdist.program.mesh import Axis, Mesh, MeshShape
from simdist.program.nonblocking import Handle, begin_transfer
from simdist.program.requests import Compute, Message, Receive, Send, Sleep
from simdist.program.suspend import issue_request
from simdist.program.transfer_labels import ExchangeOptions, Label, Wire, cached_label
from simdist.program.worker_ops import Gradients as Gradients
from simdist.program.worker_ops import PackFn as PackFn
from simdist.program.worker_ops import UsageHint as UsageHint
from simdist.program.worker_ops import WorkerOps as WorkerOps

if TYPE_CHECKING:  # Code that only analyzes bytes and timing should not have to import torch.
    from torch import Tensor


@dataclass(frozen=True, eq=False)
class Worker:
    """A handle for one emulated training process, or for many that are vectorized with stacked tensors.

    Attributes:
        index: Global worker index, from 0 to ``count - 1``. None if the handle represents many workers.
        count: Total number of workers (the world size).
        mesh: The mesh axes and their collectives (see :class:`simdist.program.mesh.Mesh`).
        seed: The scenario's seed. Random streams are keyed by (seed, worker, purpose, step).
        dealer: The original shard axis, after :meth:`with_whole_matrices` has set that of ``mesh`` to size one.
        peers: Maps the peer index that :meth:`send` and :meth:`receive` take to a worker index in the whole run. None
            if the two are equal.
        pipeline: For each stage, the run-wide index of this worker's counterpart. Set by :meth:`within_stage`.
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
        """Return a copy whose transfers and compute are logged under the given purpose and tensor name.

        ``wire`` is the kind of tensor, which selects its encoding. ``encoding`` names that of an already encoded
        tensor, and ``method`` the optimizer that is running.
        """
        old = self.mesh.workers.label
        return self._with_label(
            cached_label(purpose, tensor, wire, encoding, None, None, method, old.options, old.scope)
        )

    def with_options(self, options: ExchangeOptions) -> Worker:
        """Return a copy with new ``options`` for how replicas exchange tensors, which relabeled copies inherit."""
        return self._with_label(replace(self.mesh.workers.label, options=options))

    @property
    def scope(self) -> Scope | None:
        """The model parameters on which this handle's operations depend; None if they wait for all earlier work."""
        return self.mesh.workers.label.scope

    def with_scope(self, scope: Scope | None) -> Worker:
        """Return a copy whose operations are timed as depending only on the model parameters in ``scope``."""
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
        """Return a copy that tells optimizers whether to log diagnostic statistics in the coming step."""
        return replace(self, measures=now)

    def observe(self, **values: Any) -> None:
        """Log named tensors or numbers as one row of the run's ``diagnostics.parquet``."""
        self.observations.append(values)

    def with_whole_matrices(self) -> Worker:
        """Return a copy whose shard axis has size one, for matrices that are not split across shards.

        This applies to a parameter such as ``[experts, rows, columns]`` that is sharded along its first dimension, so
        that each shard holds different, complete matrices. Use :meth:`dealt` to select per-matrix values for the local
        matrices.
        """
        mesh = replace(self.mesh, shards=replace(self.mesh.shards, size=1))
        return replace(self, mesh=mesh, dealer=self.mesh.shards)

    def dealt(self, x: Tensor, dim: int) -> Tensor:
        """Return this worker's chunk of ``x`` if each shard holds different whole matrices, and otherwise all of it.

        Dimension ``dim`` (negative) of ``x`` has one entry for each matrix on any shard.
        """
        return x if self.dealer is None else self.dealer.share(x, dim)

    def within(self, axis: Literal["replicas", "shards"]) -> Worker:
        """Return a copy that communicates only along ``axis``.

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
        """Cached copies of this handle that communicate along only one mesh axis, by the name of that axis."""
        return {}

    def among(self, replicas: Sequence[int]) -> Worker:
        """Return a copy whose ``mesh.replicas`` and ``mesh.workers`` span only a subgroup of the replicas.

        Only the subgroup's members take part in collectives and in validation, ranked in ascending order. ``index``,
        ``count`` and the peers of messages still refer to the whole run. The schedule must let workers issue different
        operations (``uniform = False``).

        Args:
            replicas: Ranks on the current ``mesh.replicas``, including this worker's.
        """
        mesh = self.mesh.among(replicas)
        if mesh is self.mesh:
            return self
        assert mesh.workers.index is not None
        return replace(self, mesh=mesh, ops=self.ops.split_evaluation(mesh.workers.index, mesh.workers.size))

    def within_stage(self, shape: MeshShape) -> Worker:
        """Return a copy that sees only the replicas and shards of its own pipeline stage in the mesh ``shape``.

        ``index``, ``count``, ``mesh.workers`` and the peers of messages refer to that stage, so code that knows nothing
        about pipelines can train it. The other stages are reached by ``mesh.stages`` and :meth:`across_stages`.
        """
        assert self.index is not None
        peers = shape.group("stage_workers", self.index)
        pipeline = shape.group("stages", self.index)
        index = shape.place("stage_workers", self.index)
        count = len(peers)
        mesh = replace(
            self.mesh,
            workers=Axis.from_rank("stage_workers", count, index),
            stages=Axis.from_rank("stages", shape.stages, pipeline.index(self.index)),
        )
        ops = self.ops.renumber(index, count)
        return replace(self, index=index, count=count, mesh=mesh, ops=ops, peers=peers, pipeline=pipeline)

    def across_stages(self) -> Worker:
        """Return a copy whose messages are addressed by pipeline stage, to this worker's counterpart in that stage."""
        rest = self.observations, self.measures, self.dealer, self.pipeline, self.pipeline
        return Worker(self.index, self.count, self.mesh, self.seed, self.ops, *rest)

    def without_stages(self) -> Worker:
        """Return a copy whose collectives across pipeline stages are no-ops."""
        return replace(self, mesh=replace(self.mesh, stages=replace(self.mesh.stages, size=1, index=0)))

    def alone(self) -> Worker:
        """Return a copy on a single-worker mesh, where all collectives are no-ops.

        A parameter server runs its optimizer this way. Batched workers do not support it.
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
        """Simulate the time of ``flops`` operations that read and write ``memory_bytes`` bytes.

        The worker's label identifies the work, which lets the simulator overlap an FSDP unit's ``forward`` and
        ``backward`` with its communication.

        Args:
            what: Human-readable name of the operation.
            work: Kind of arithmetic, which selects the device throughput.
            format: The dtype of the matmul operands.
            kernels: Number of kernel launches, for kernels that may be too small to hide the launch overhead.
            numbers: Number of elements compressed, for compression work.
            always: Record the operation even if it has no cost. Overlap scheduling needs the start of every pass.

        Raises:
            ProgramError: If ``work`` or ``format`` is unknown, or an amount is negative or not finite.
        """
        if work not in OP_CLASSES or format not in MATMUL_DTYPES:
            raise ProgramError(
                f"got work {work!r} in format {format!r} for {what!r}; expected one of {', '.join(OP_CLASSES)} in one "
                "of "
                f"{', '.join(filter(None, MATMUL_DTYPES))}, or no format"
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
        """Simulate the time of a forward or backward pass, which is recorded even if it has no cost."""
        label = self.mesh.workers.label
        request = Compute(float(flops), float(memory_bytes), what, label, format=format, operators=operators)
        await issue_request(request)

    async def sleep(self, seconds: float) -> None:
        """Idle for ``seconds`` of simulated time."""
        if not 0 <= seconds < inf:
            raise ProgramError(f"got a sleep of {seconds} seconds; expected a finite, non-negative duration")
        await issue_request(Sleep(float(seconds)))

    async def begin(self, transfer: Coroutine[Any, Any, Any], tag: int = 0) -> Handle:
        """Start the collectives of ``transfer`` without blocking, as with ``async_op=True``.

        The result is computed immediately, and ``await handle.wait()`` blocks for the remaining simulated time, in this
        or a later step. Non-blocking collectives run one after another, in the order of issue. The time of local work
        in ``transfer``, such as encoding and decoding, is charged immediately. The schedule must be ``timeless``: its
        results must not depend on simulated time.

        Args:
            transfer: A call that has not been awaited, such as ``worker.mesh.replicas.mean(x)``.
            tag: Distinguishes transfers that are in flight at the same time.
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
        """Send a tensor to worker ``to``.

        With ``wait``, the call blocks until the message has arrived; otherwise it returns immediately. ``note`` is a
        header, such as a step number, that is never encoded. Its size is taken to be ``note_bytes``, which must include
        any model buffers in the note. A ``queued`` message leaves after the earlier queued messages with the same
        receiver and tag, as on a single connection. Other messages are sent concurrently and share the bandwidth.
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
        """Validate a message's peer and tag, and return the peer's index in the run. NumPy integers are accepted."""
        if not (isinstance(worker, (int, SupportsIndex)) and isinstance(tag, str)):
            raise ProgramError(
                f"got a message with worker {worker!r} and tag {tag!r}; expected an integer and a string"
            )
        return int(worker) if self.peers is None else self.peers[int(worker)]
