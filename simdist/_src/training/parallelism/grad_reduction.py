"""Gradient reduction: one flat buffer per FSDP unit, or tensor by tensor with compression or robust aggregation.

As in HSDP, gradients are reduced over shards first and then over replicas. By default,
:class:`simdist._src.training.parallelism.layout.Layout` reduces the flat buffers. Gradients with a compressor or robust
aggregator are reduced here instead, unless their optimizer synchronizes the replicas itself. An aggregator that
compares the replicas' whole gradients, such as Krum, receives the gradients of all units in one call.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor

from simdist._src.base.settings import declares
from simdist._src.training.aggregation import Aggregation, ReductionContext
from simdist._src.training.aggregation.attack_base import Attack
from simdist._src.training.aggregation.counted_work import combine_timed
from simdist._src.training.parallelism.equal_blocks import share_between_blocks, share_requests
from simdist._src.training.parallelism.layout import Layout, Values
from simdist._src.training.parallelism.unit_layout import Piece, UnitLayout
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.purity_checks import check_purity, isolate_inputs
from simdist._src.worker.program.replica_drift import measure_drift
from simdist._src.worker.program.requests import Reduce
from simdist._src.worker.program.weight_layout import get_matrix_shape
from simdist._src.worker.program.worker import Gradients, PackFn, UsageHint

#: Compression state, such as error-feedback residuals, keyed by ``"axis/parameter"``.
CompressionStates = dict[str, Any]

#: The pending cross-replica reduction of a buffer that is already reduced over shards. Returns this worker's shards of
#: the mean gradients and the new compression state.
PendingReduction: TypeAlias = Callable[[], Coroutine[Any, Any, tuple[Values, CompressionStates]]]


class _CompressionStep(NamedTuple):
    """One worker's step of compression. States, such as residuals, are read from ``old`` and written to ``new``."""

    worker: Worker
    step: int
    old: CompressionStates
    new: CompressionStates


@dataclass(frozen=True)
class Compressions:
    """The gradient compressor or robust aggregator for the ``replicas`` and ``shards`` groups; None is a plain mean."""

    replicas: Aggregation | None = None
    shards: Aggregation | None = None
    #: The fraction of rows that a dry run assumes to have a nonzero gradient, by parameter name.
    _row_shares: Mapping[str, float] = field(default_factory=dict, hash=False, repr=False)

    def on(self, axis: str) -> Aggregation | None:
        return {"replicas": self.replicas, "shards": self.shards}[axis]

    @cached_property
    def _selected(self) -> dict[tuple[str, str, str], Aggregation | None]:
        return {}

    def select_for_parameter(self, axis: str, name: str, role: str) -> Aggregation | None:
        """Return the compressor on mesh ``axis`` for parameter ``name`` of kind ``role`` (e.g. ``head``), or None."""
        method = self.on(axis)
        if method is None or method.whole:
            return method
        if (axis, name, role) not in self._selected:
            self._selected[axis, name, role] = method.select_for_parameter(name, role)
        return self._selected[axis, name, role]

    @property
    def whole(self) -> bool:
        """Whether the replicas' gradient aggregator needs the entire model's gradient at once, as Krum does."""
        return self.replicas is not None and self.replicas.whole


@dataclass(frozen=True)
class Reduction:
    """Averages the workers' gradients as in HSDP, over shards and then over replicas, optionally with compression.

    Attributes:
        layout: The sharded parameter layout.
        chosen: The compression or robust aggregation method for each mesh axis.
        lr: Maps a parameter name and a step to the scheduled learning rate of that parameter's optimizer.
        attack: The attack that replaces the gradients of Byzantine workers, or None if all workers are honest.
        deferred: Whether :meth:`over_replicas` skips the averaging, which the caller does later with :meth:`average`.
        accumulated: This worker's gradient shards from earlier micro-batches, which :meth:`over_shards` adds.
    """

    layout: Layout
    chosen: Compressions = field(default_factory=Compressions)
    lr: Callable[[str, int], float] = lambda name, step: 0.0
    attack: Attack | None = None
    deferred: bool = False
    accumulated: Values = field(default_factory=dict)

    def compressed(self, axis: str, piece: Piece) -> bool:
        """Return whether parameter ``piece`` uses gradient compression or robust aggregation on this mesh axis."""
        method = self.chosen.select_for_parameter(axis, piece.name, piece.role)
        mesh = piece.placement.restrict_mesh(self.layout.mesh)
        if method is None or mesh.size(axis) == 1 or not (piece.trained and piece.reached):
            return False
        if method.spans_shards and axis == "replicas":
            shape = piece.placement.join_slices(piece.full_shape)
            return piece.synced and method.takes(get_matrix_shape(shape, piece.role))
        rows = piece.rows * (mesh.shards if axis == "shards" else 1)
        return method.takes((rows, *piece.shape[1:])) and (axis == "shards" or piece.synced)

    def init(self, worker: Worker, like: Values) -> CompressionStates:
        """Return the gradient compressors' initial states, such as error-feedback residuals, by ``axis/parameter``.

        ``like`` has this worker's shard of every parameter by name, from which the states take their dtype and device.
        """
        memories: CompressionStates = {}
        for unit in self.layout.units:
            for piece in unit.pieces:
                for axis in ("shards", "replicas"):
                    if self.compressed(axis, piece):
                        context = self._make_context(axis, piece, worker, 0, like[piece.name])
                        method = self.get_compressor(axis, piece)
                        memories[f"{axis}/{piece.name}"] = method.init(context, self._zeros(context, like))
        return memories

    def _zeros(self, context: ReductionContext, like: Values) -> Tensor:
        template = like[context.name]
        shape = (context.axis.size, *context.shape) if context.scatter else context.shape
        # Gradients differ per worker even when parameters do not, so stacked workers each need their own zeros.
        return context.worker.ops.each(lambda _: template.new_zeros(shape))

    def use_of(self, buffer: tuple[Piece, ...], worker: Worker) -> UsageHint:
        """Return how a gradient bucket will be reduced, so that the simulator can sum it early to save memory.

        ``buffer`` lists the bucket's parameters. The result is a ``ReduceScatter`` or ``Reduce`` (all-reduce) request
        without a tensor, or the string ``"own"`` if each rank's gradient is needed separately, e.g. for compression.
        """
        kept_apart = self.deferred or any(self.compressed("replicas", piece) for piece in buffer)
        by_replicas = self.layout.mesh.shards == 1 and kept_apart
        if self.attack or by_replicas or any(self.compressed("shards", piece) for piece in buffer):
            return "own"
        return self.layout.reduction_of(buffer, worker)

    def pack(self, gradients: Gradients, worker: Worker, dtype: torch.dtype | None) -> dict[Any, Any]:
        """Flatten ``gradients`` into buckets of ``dtype``, as DDP and FSDP do before reducing them.

        Returns a dict from each bucket's tuple of parameters to its flat tensor, which may be computed lazily.
        """
        uses: dict[tuple[Piece, ...], UsageHint] = {}
        for unit in self.layout.units:
            sender = worker.labelled("grad_reduce", unit.name, "grads")
            uses |= {buffer: self.use_of(buffer, sender) for buffer in unit.buffers}
        keeps_all = self._should_keep_all(uses)
        return {
            buffer: self._pack(buffer, partial(gradients.packed, use="own" if keeps_all else use), use, worker, dtype)
            for buffer, use in uses.items()
        }

    def list_plain_averages(self, worker: Worker) -> list[Reduce]:
        """Return the means over replicas that follow the reduce-scatters, if nothing else receives their results.

        There is one request, without a tensor, for each encoding. The list is empty if any gradient has another use.
        """
        replicas = worker.labelled("grad_reduce", "", "grads").mesh.replicas
        if replicas.size == 1 or self.deferred or self.attack or self.chosen.replicas or self.chosen.shards:
            return []
        pieces = [piece for unit in self.layout.units for buffer in unit.buffers for piece in buffer]
        if not all(piece.synced for piece in pieces):
            return []
        return [replicas.mean_request(None, wire=wire) for wire in dict.fromkeys(piece.wire for piece in pieces)]

    def pack_unit(self, unit: UnitLayout, gradients: Values, worker: Worker) -> dict[Any, Any]:
        """Like :meth:`pack`, for the full ``gradients`` of one unit by name, which have the dtype of the reduction."""
        sender = worker.labelled("grad_reduce", unit.name, "grads")
        return {
            buffer: self._pack(buffer, lambda pack: pack(gradients), self.use_of(buffer, sender), worker, None)
            for buffer in unit.buffers
        }

    def _pack(
        self,
        buffer: tuple[Piece, ...],
        read: Callable[[PackFn], Any],
        use: UsageHint,
        worker: Worker,
        dtype: torch.dtype | None,
    ) -> Any:
        key = buffer[0].name
        pack = partial(share_between_blocks(worker, self.layout.pack), buffer, dtype=dtype)
        if self.layout.is_large(buffer) and (total := worker.ops.find_partial_sum(use, key)) is not None:
            pack = partial(self.layout.pack_into, buffer, out=total, add=True)
        return worker.ops.start_reduction(read(pack), use, key, owned=True)

    def _should_keep_all(self, uses: Mapping[tuple[Piece, ...], UsageHint]) -> bool:
        """Return whether to store every rank's gradients for all buckets, to avoid a second backward pass.

        Buckets marked ``"own"`` in ``uses`` are always stored, e.g. for a compressor. Other buckets can be recomputed
        by rerunning backward. Returns True if the ``"own"`` buckets already hold at least half of all elements.
        """
        if self.chosen.replicas is None and self.chosen.shards is None:
            return False
        sizes = {buffer: sum(piece.size for piece in buffer) for buffer in uses}
        kept = sum(size for buffer, size in sizes.items() if uses[buffer] == "own")
        return 2 * kept >= sum(sizes.values())

    async def over_shards(
        self, buffer: tuple[Piece, ...], packed: Any, memories: CompressionStates, worker: Worker, step: int
    ) -> PendingReduction:
        """Reduce-scatter a gradient bucket over FSDP ranks; return an async function for the all-reduce over replicas.

        ``buffer`` lists the bucket's parameters. ``packed`` is their flat gradient. ``memories`` has compressor states.
        """
        if self.attack is not None:
            # Padding must stay zero under any attack.
            packed = worker.ops.realize(packed)
            real = self.layout.pack(buffer, {p.name: torch.ones(p.full_shape, device=packed.device) for p in buffer})
            attacked = await self.attack.on(packed, worker, buffer[0].name, step)
            packed = torch.where(real > 0, attacked, 0)
        compresses = any(self.compressed(axis, piece) for piece in buffer for axis in ("shards", "replicas"))
        if not (compresses or self.deferred or self.accumulated):
            return partial(self._average_plain, buffer, await self.layout.scatter_flat(buffer, packed, worker), worker)
        current = _CompressionStep(worker, step, memories, {})
        by_shards = [p for p in buffer if self.compressed("shards", p)]
        values: Values = {}
        plain = tuple(p for p in buffer if p not in by_shards)
        if by_shards:
            slices = self._slices(buffer, worker.ops.realize(packed))
            values |= await self._compress("shards", {p: slices[p] for p in by_shards}, current)
            if plain:
                flat = torch.cat([slices[p].flatten(-len(p.shape)) for p in plain], -1).flatten(-2)
                values |= self.layout.cut(plain, await self.layout.scatter_flat(plain, flat, worker), worker)
        else:
            values |= self.layout.cut(plain, await self.layout.scatter_flat(plain, packed, worker), worker)
        if self.accumulated:
            values = {name: self.accumulated[name].to(x.dtype) + x for name, x in values.items()}
        # A deferred reduction passes an empty buffer, so that no value is averaged over replicas.
        return partial(self._average_compressed, () if self.deferred else buffer, values, current)

    async def over_replicas(
        self,
        crossings: Mapping[tuple[Piece, ...], PendingReduction],
        memories: CompressionStates,
        worker: Worker,
        step: int,
    ) -> tuple[Values, CompressionStates]:
        """Average gradient buckets over replicas concurrently; return the mean shards and new compressor states.

        ``crossings`` has the result of :meth:`over_shards` for each bucket. ``memories`` has the old compressor states.
        Pass all buckets at once for a method that compares full-model gradients, such as Krum.
        """
        values: Values = {}
        new: CompressionStates = {}
        # Issue the all-reduces first, so that a vectorized engine computes the unreduced gradients in the same backward
        # pass.
        for synced in (True, False):
            chosen = [c for buffer, c in crossings.items() if any(piece.synced for piece in buffer) == synced]
            for means, states in await together(*(crossing() for crossing in chosen)):
                values |= means
                new |= states
        if self.chosen.whole and not self.deferred:
            pieces = [piece for buffer in crossings for piece in buffer if self.compressed("replicas", piece)]
            compared = {piece: values[piece.name] for piece in pieces}
            values |= await self._compress("replicas", compared, _CompressionStep(worker, step, memories, new))
        return values, new

    async def average(
        self, values: Values, memories: CompressionStates, purpose: str, worker: Worker, step: int
    ) -> tuple[Values, CompressionStates]:
        """Average gradients or weight deltas over replicas, with compression; return the means and compressor states.

        ``values`` has this rank's shards by parameter name. ``memories`` has the old compressor states. ``purpose``
        labels the transfers in the log. A shard is returned unchanged if its optimizer (e.g. Dion) does the averaging.
        """
        crossings = {}
        for unit in self.layout.units:
            sender = worker.labelled(purpose, unit.name, "grads")
            for buffer in unit.buffers:
                shards = {piece.name: values[piece.name] for piece in buffer}
                current = _CompressionStep(sender, step, memories, {})
                crossings[buffer] = partial(self._average_compressed, buffer, shards, current)
        return await replace(self, deferred=False).over_replicas(crossings, memories, worker.labelled(purpose), step)

    async def _average_plain(
        self, buffer: tuple[Piece, ...], flat: Any, worker: Worker
    ) -> tuple[Values, CompressionStates]:
        return await self.layout.average_buffer(buffer, flat, worker), {}

    async def _average_compressed(
        self, buffer: tuple[Piece, ...], values: Values, current: _CompressionStep
    ) -> tuple[Values, CompressionStates]:
        by_replicas = {p: values[p.name] for p in buffer if self.compressed("replicas", p)}
        if not self.chosen.whole:
            values |= await self._compress("replicas", by_replicas, current)
        rest = tuple(p for p in buffer if p.synced and p not in by_replicas)
        values |= await self.layout.average(rest, values, current.worker)
        return values, current.new

    def _slices(self, buffer: tuple[Piece, ...], flat: Tensor) -> dict[Piece, Tensor]:
        """Split the reduce-scatter input ``flat`` into one gradient for each parameter listed in ``buffer``.

        Each gradient has the shape ``[..., FSDP ranks, *shard shape]``.
        """
        chunks = flat.unflatten(-1, (buffer[0].count_shards(self.layout.mesh), -1)).split([p.size for p in buffer], -1)
        return {p: p.local(x) for p, x in zip(buffer, chunks, strict=True)}

    async def _compress(self, axis: str, gradients: Mapping[Piece, Tensor], current: _CompressionStep) -> Values:
        """Average ``gradients`` over the mesh axis ``axis`` with compression; return this rank's shards by name."""
        groups: dict[int, dict[Piece, Tensor]] = {}
        for piece, x in gradients.items():
            groups.setdefault(id(self.get_compressor(axis, piece)), {})[piece] = x
        calls = [self._compress_group(axis, group, current) for group in groups.values()]
        results = await together(*calls) if len(calls) > 1 else [await call for call in calls]
        return {name: mean for means in results for name, mean in means.items()}

    async def _compress_group(self, axis: str, gradients: Mapping[Piece, Tensor], current: _CompressionStep) -> Values:
        worker, step, old, new = current
        keys = [f"{axis}/{piece.name}" for piece in gradients]
        states = [old[key] for key in keys]
        if axis == "replicas" and worker.mesh.replicas.size == 1:
            # A subgroup of one replica sends nothing, so it skips compression, like a mesh with one replica.
            new |= zip(keys, states, strict=True)
            return {piece.name: x for piece, x in gradients.items()}
        if axis == "replicas":
            worker = self.layout.narrow_scope(worker, (piece.name for piece in gradients))
        method = self.get_compressor(axis, next(iter(gradients)))
        combine = partial(self._combine, axis, gradients, states, worker, step)
        if declares(method, "ignores_parameter_names"):
            rates = [self.lr(piece.name, step) if step else 0.0 for piece in gradients]
            shares = [self.chosen._row_shares.get(piece.name) for piece in gradients]
            call = id(method), axis, worker.mesh.workers.label.purpose, step, *rates, *shares
            means, states = await share_requests(worker, list(gradients), call, [*gradients.values(), states], combine)
        else:
            means, states = await combine()
        new |= zip(keys, states, strict=True)
        return {piece.name: mean for piece, mean in zip(gradients, means, strict=True)}

    async def _combine(
        self, axis: str, gradients: Mapping[Piece, Tensor], before: list[Any], worker: Worker, step: int
    ) -> tuple[list[Tensor], list[Any]]:
        """Run one compressor to average ``gradients`` over a mesh axis; return the means and the new compressor states.

        ``before`` has the old compressor states. States and means are listed in the order of ``gradients``.
        """
        method = self.get_compressor(axis, next(iter(gradients)))
        named = {piece.name: x for piece, x in gradients.items()}
        contexts = {piece.name: self._make_context(axis, piece, worker, step, x) for piece, x in gradients.items()}
        (named, states), shared = isolate_inputs(method, (named, dict(zip(named, before, strict=True))))
        with check_purity(f"compression {method.name!r}", shared, "a gradient or its state"):
            means, states = await combine_timed(method, named, states, contexts)
        after = [states.get(piece.name, state) for piece, state in zip(gradients, before, strict=True)]
        return [piece.zero_padding(means[piece.name], worker) for piece in gradients], after

    def _make_valid_mask(self, axis: str, piece: Piece, worker: Worker, like: Tensor) -> Tensor | None:
        """Return a flat mask that is False on the FSDP padding of parameter ``piece``, or None if there is no padding.

        The mask covers all shards if ``axis`` is ``shards``, and otherwise only this rank's shard.
        """
        shards = piece.count_shards(self.layout.mesh)
        if piece.rows * shards == piece.shape[0]:
            return None
        rows = torch.arange(shards * piece.rows, device=like.device).reshape(shards, piece.rows) < piece.shape[0]
        mask = worker.ops.alike(rows.repeat_interleave(piece.size // piece.rows, -1))
        if axis == "shards":
            return mask
        local_mask: Tensor = piece._get_shard_axis(worker).share(mask, -2).squeeze(-2)
        return local_mask

    def get_compressor(self, axis: str, piece: Piece) -> Aggregation:
        method = self.chosen.select_for_parameter(axis, piece.name, piece.role)
        assert method is not None
        return method

    def _make_context(
        self, axis: str, piece: Piece, worker: Worker, step: int, like: Tensor | None = None
    ) -> ReductionContext:
        """Return a compressor's context for reducing the gradient of parameter ``piece``: process group, shapes and lr.

        If ``like`` is given, the context also has a mask of any FSDP padding, on the device of ``like``.
        """
        label = worker.mesh.workers.label
        named = worker.labelled(label.purpose, piece.name, "grads")
        on = piece._get_shard_axis(named) if axis == "shards" else named.mesh.replicas
        lr = self.lr(piece.name, step) if step else 0.0
        real = None if like is None else self._make_valid_mask(axis, piece, worker, like)
        origin = piece.full_shape, piece.dim, piece.placement, piece.role, self.chosen._row_shares.get(piece.name, 1.0)
        return ReductionContext(on, named, piece.name, piece.local_shape, axis == "shards", step, lr, real, *origin)

    async def audit(self, memories: CompressionStates, worker: Worker) -> None:
        """Log how far each compressor state in ``memories``, such as an error-feedback residual, differs among workers.

        Logs the norm of the workers' mean, and their RMS distance from the mean relative to that norm.
        """
        pieces = self.layout.pieces
        for key, state in memories.items():
            axis, _, name = key.partition("/")
            context = self._make_context(axis, pieces[name], worker, 0)
            for part, x in self.get_compressor(axis, pieces[name]).memory(state, context).items():
                # The state covers the local shard on the replica axis, and the full tensor on the shard axis.
                norm, drift = await measure_drift(worker, x, over="workers" if context.scatter else "replicas", dims=1)
                worker.observe(matrix=name, **{f"{axis}_{part}_norm": norm, f"{axis}_{part}_drift": drift})
