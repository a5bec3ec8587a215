"""Parameter sharding in FSDP units: all-gather, gradient reduction, and stacking for the optimizers.

As in FSDP2, every parameter is zero-padded and split along dimension 0 into equal shards. If another dimension is
split, that dimension is first moved to the front. Each unit is sent as one flat buffer. DDP is the case of one shard.
HSDP adds an all-reduce of the gradient shards over replicas, unless the optimizer synchronizes the replicas itself.
Frozen parameters are also sharded and gathered.

Under ZeRO-1 and ZeRO-2 (Rajbhandari et al., arXiv 1910.02054), each rank updates only its shards but keeps the full
parameters. Parameters are therefore gathered only once after each update. Frozen parameters are never sent.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import prod
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor

from simdist._src.base.compute_types import GradientReadiness, Scope
from simdist._src.base.errors import InputError
from simdist._src.models.workload import ParamSpec, Unit
from simdist._src.training.optimizers.base import Rule
from simdist._src.training.optimizers.param_groups import Assignment, WeightDecayFn, move_to_front, stacks
from simdist._src.training.parallelism.equal_blocks import share_between_blocks
from simdist._src.training.parallelism.pass_order import build_pass_order, sequential_segments
from simdist._src.training.parallelism.unit_layout import Piece, UnitLayout
from simdist._src.training.parallelism.update_batches import find_smallest_batch
from simdist._src.worker.program import MeshShape, Worker, together
from simdist._src.worker.program.forward_segment import ForwardSegment
from simdist._src.worker.program.mesh import gather_secondary
from simdist._src.worker.program.transfer_labels import DIAGNOSTIC, Wire
from simdist._src.worker.program.worker import UsageHint

Values = dict[str, Tensor]
#: If a parameter has more elements than this, its flat buffer is handled one parameter at a time, because the saved
#: copy outweighs the extra calls.
_LARGE_PARAMETER = 2**20
#: When gradients are averaged over replicas (``mesh.gradient_sync``). None selects the optimizer's default.
GradientSync: TypeAlias = Literal["by_unit", "once"]
#: The state that is sharded (``mesh.sharding``), corresponding to ZeRO stages 1, 2 and 3.
Sharding: TypeAlias = Literal["optimizer", "gradients", "full"]


class Layout:
    """The sharding of a model's parameters, grouped into FSDP units for communication and by shape for the optimizers.

    Args:
        reshard_after_forward: Whether units are freed after forward. None frees all but the root.
        vectors_apart: Send biases and norm weights in separate buffers, which can have their own encoding.
        stretches: The parts of forward in execution order, each within one unit, or None if units run sequentially.
        decay_of: Returns the weight decay for a parameter name.
        skips: Whether a step may leave a parameter without a gradient, and so without an update.
        gradient_sync: Whether replicas average gradients during backward (``by_unit``) or ``once`` at its end.
        batched: Ask optimizers on N ranks to update N matrices at a time, one matrix per rank, instead of all at once.
        padded: Whether all-zero matrices pad the stacks of optimizers that support unequal owners too.
        shard_dims: Maps a parameter name to its sharded dimension. The default dimension is 0.
        sharding: The ZeRO stage: ``optimizer`` is 1, ``gradients`` is 2 and ``full`` is 3.
        secondary_shards: The number of workers that keep a copy of each unit that is freed after forward; 1 for none.

    Attributes:
        keeps_params: Whether the workers of a sharded replica keep its full parameters between passes.
        assignments: The groups of same-shape parameters that are updated as one tensor, each with its optimizer.
        frozen_names: Names of the parameters that are never updated, because they are frozen or unused.
        passes: The order in which one micro-batch's forward and backward gather, compute and free the units.
        batched: Whether the argument ``batched`` took effect for at least one optimizer.
        syncs_once: Whether the gradients of all units are averaged over replicas together, after the backward pass.
    """

    def __init__(
        self,
        units: Sequence[Unit],
        rule: Rule,
        mesh: MeshShape,
        reshard_after_forward: bool | None = None,
        vectors_apart: bool = False,
        stretches: Sequence[ForwardSegment] | None = None,
        decay_of: WeightDecayFn = lambda name: None,
        skips: bool = False,
        gradient_sync: GradientSync | None = None,
        batched: bool = False,
        shard_dims: Mapping[str, int] | None = None,
        sharding: Sharding = "full",
        padded: bool = True,
        secondary_shards: int = 1,
    ) -> None:
        params = [param for unit in units for param in unit.params]
        for param in params:
            if not param.shape:
                raise InputError(
                    f"got the scalar parameter {param.name!r}, which cannot be sharded; expected at least one "
                    "dimension, such as shape (1,)"
                )
        self.mesh = mesh
        self.sharding = sharding
        self.secondary_shards = secondary_shards
        self.keeps_params = sharding != "full" and mesh.shards > 1
        self.vectors_apart = vectors_apart
        self._dims = shard_dims or {}
        moving = [param for param in params if param.moves]
        self.assignments: tuple[Assignment, ...] = stacks(
            rule, moving, mesh, decay_of, skips, batched, self._dims, padded
        )
        self.batched = batched and any(a.rule.by_matrix for a in self.assignments)
        self.frozen_names = tuple(param.name for param in params if not param.moves)
        self._own_sync = {
            name: mesh.replicas > 1 and a.rule.syncs_replicas(a.stack.shape, a.stack.mesh)
            for a in self.assignments
            for name in a.parameters
        }
        # microsoft/dion gives FSDP only the shard mesh and averages the remaining gradients in the optimizer step.
        default_sync: GradientSync = "once" if any(self._own_sync.values()) else "by_unit"
        self.syncs_once = (gradient_sync or default_sync) == "once"
        self.units = tuple(self._unit(unit, reshard_after_forward) for unit in units)
        param_shards = 1 if self.keeps_params else mesh.shards
        segments = stretches or sequential_segments(units)
        self.passes = build_pass_order(self.units, segments, param_shards, secondary_shards > 1)
        #: Trainable parameters that can go unused. If there are any, DDP all-reduces a usage map in every step.
        self.maybe_unused = tuple(
            param.name for param in params if param.trained and not (param.reached and param.always)
        )
        #: The gradients in each buffer, if a unit's gradients can be all-reduced individually.
        self._gradients = {
            buffer: gradients_in_ready_order(unit, {piece.name for piece in buffer}, registered=bool(self.maybe_unused))
            for unit, unit_layout in zip(units, self.units, strict=True)
            for buffer in unit_layout.buffers
            if mesh.shards == 1 and not self.syncs_once
        }
        names = [(unit.name, param.name) for unit in units for param in unit.params]
        self._places = {name: (index, unit) for index, (unit, name) in enumerate(names)}
        self._scopes: dict[tuple[tuple[str, ...], int | None], Scope] = {}

    def narrow_scope(self, worker: Worker, names: Iterable[str], grain: int | None = None) -> Worker:
        """Return a copy of ``worker`` whose operations can overlap with backward in simulated time.

        The operations wait only for the gradients of the parameters listed in ``names``. An operation can start once
        ``grain`` of those gradients are ready (default: all). With one replica, ``worker`` is returned unchanged.
        """
        if self.mesh.replicas == 1:
            return worker
        key = tuple(names), grain
        if key not in self._scopes:
            indices, units = zip(*map(self._places.__getitem__, key[0]), strict=True)
            self._scopes[key] = Scope(indices, units, min(grain or len(indices), len(indices)))
        return worker.with_scope(self._scopes[key])

    def narrow_for_update(self, worker: Worker) -> Worker:
        """Return a copy of ``worker`` that lets the timing simulation overlap the optimizer step with backward.

        ``worker`` is returned unchanged if an optimizer needs the loss or all gradients, e.g. for a global norm.
        """
        if not self.assignments or any(a.rule.couples_stacks or a.rule.needs_closure for a in self.assignments):
            return worker
        return self.narrow_scope(worker, self._places)

    def narrow_to_stack(self, worker: Worker, a: Assignment) -> Worker:
        """Let the optimizer step of parameter group ``a`` start once the group's gradients are ready in simulated time.

        Run the step with the returned worker. This is a no-op unless ``worker`` already allows overlap with backward.
        """
        if worker.scope is None:
            return worker
        return self.narrow_scope(worker, a.parameters, find_smallest_batch(a).parameters)

    def _unit(self, unit: Unit, reshard: bool | None) -> UnitLayout:
        pieces = tuple(self._piece(param) for param in unit.params)
        groups = [tuple(p for p in pieces if p.wire == wire) for wire in (None, "vectors")]
        # FSDP2 reduces only the gradients that exist; DDP's buckets cover all trainable parameters.
        unsharded = self.mesh.shards == 1
        buffers = [tuple(p for p in group if p.trained and (p.reached or unsharded)) for group in groups]
        if unsharded:
            buffers = [tuple(p for p in buffer if p.synced == kind) for buffer in buffers for kind in (True, False)]
        # By default FSDP2 reshards every unit after forward except the root, which backward needs immediately.
        regather = (not unit.root if reshard is None else reshard) and self.mesh.shards > 1 and not self.keeps_params
        if self.keeps_params:
            groups = [*buffers, tuple(p for p in pieces if not (p.trained and p.reached))]
        return UnitLayout(
            unit.name,
            pieces,
            _separate_experts(groups),
            _separate_experts(buffers),
            regather,
            unit.differentiated,
            unit.root,
            unit.again,
            unit.forward_flops,
            unit.backward_flops,
        )

    def _piece(self, param: ParamSpec) -> Piece:
        dim = self._dims.get(param.name, 0)
        shape = move_to_front(param.shape, dim)
        rows = -(-shape[0] // param.placement.restrict_mesh(self.mesh).shards)
        wire: Wire | None = "vectors" if self.vectors_apart and len(param.shape) == 1 else None
        synced = not self._own_sync.get(param.name, False)
        return Piece(
            param.name, shape, rows, synced, wire, param.trained, param.reached, dim, param.placement, param.role
        )

    def shard(self, full: Values, worker: Worker) -> Values:
        """Return this rank's FSDP shard of each parameter in ``full``. The sharded dimension is moved to the front."""
        local: Values = {}
        for unit in self.units:
            local |= share_between_blocks(worker, self._shard)(unit.pieces, full, worker)
        return local

    def copy_shards(self, unit: UnitLayout, full: Values, worker: Worker) -> Values:
        """Like :meth:`shard` for one unit, but return copies, which do not keep ``full`` alive."""
        return {name: x.clone() for name, x in self._shard(unit.pieces, full, worker).items()}

    def _shard(self, pieces: tuple[Piece, ...], full: Values, worker: Worker) -> Values:
        local = {}
        for piece in pieces:
            x = worker.ops.alike(full[piece.name])
            shards = piece._get_shard_axis(worker)
            if x.is_cpu and shards.index is not None and self.is_large((piece,)):
                chunk = piece._select_chunk(x, shards.index)
            else:
                chunk = shards.share(piece.chunks(x, piece.count_shards(self.mesh)), -2).squeeze(-2)
            local[piece.name] = piece.local(chunk)
        return local

    def stack(self, local: Values) -> list[Tensor]:
        """Stack this rank's shards (``local``, by name) into one tensor for each group of same-shape parameters.

        All-zero entries are appended to a stack if its optimizer needs to divide the entries evenly among ranks.
        """
        return [assignment.joined(local) for assignment in self.assignments]

    def _move_to_stacks(self, local: Values) -> list[Tensor]:
        """Return the gradient shards in ``local``, stacked into one tensor per parameter group.

        This method empties ``local`` while copying, so that large gradients are never all in memory twice.
        """
        stacks = []
        targets: Values = {}
        for assignment in self.assignments:
            mapped = assignment.map_stack(local[assignment.parameters[0]])
            if mapped is None:
                stacks.append(assignment.joined(local))
            else:
                stacks.append(mapped)
                targets |= assignment.parted(mapped)
        for name in list(local):
            if name in targets:
                targets[name].copy_(local[name])
            del local[name]
        return stacks

    def unstack(self, stacked: Iterable[Tensor]) -> Values:
        """Return this rank's shards by parameter name, given one ``torch.stack`` of shards per parameter group."""
        local: Values = {}
        for assignment, x in zip(self.assignments, stacked, strict=True):
            local |= assignment.parted(x)
        return local

    async def gather(self, unit: UnitLayout, local: Values, worker: Worker) -> Values:
        """All-gather one FSDP unit from ``local``, this rank's shards by name; return its full parameters by name."""
        gathered = await together(*(self._gather(group, local, worker, unit.is_secondary) for group in unit.groups))
        return {name: x for group in gathered for name, x in group.items()}

    async def gather_piece(self, piece: Piece, shard: Tensor, worker: Worker) -> Tensor:
        """All-gather one parameter, given this rank's ``shard`` of it."""
        return (await self._gather((piece,), {piece.name: shard}, worker))[piece.name]

    async def regather(self, unit: UnitLayout, local: Values, worker: Worker) -> None:
        """Repeat the all-gather of an FSDP unit's shards ``local``, only to log its traffic.

        Real FSDP would have freed the full parameters, but the simulator still has them from the first all-gather.
        """
        await together(*(self._gather_flat(group, local, worker, unit.is_secondary) for group in unit.groups))

    async def _gather(
        self, group: tuple[Piece, ...], local: Values, worker: Worker, is_secondary: bool = False
    ) -> Values:
        if self.keeps_params and not (group[0].trained and group[0].reached):
            # Under ZeRO-1 and ZeRO-2, a real worker keeps these parameters, so their all-gather costs nothing.
            worker = worker.labelled(DIAGNOSTIC, group[0].name, "params")
        whole = await self._gather_flat(group, local, worker, is_secondary)
        return worker.ops.apply_shared(partial(share_between_blocks(worker, self._unpack), group), whole)

    async def _gather_flat(self, group: tuple[Piece, ...], local: Values, worker: Worker, is_secondary: bool) -> Any:
        shards = group[0]._get_shard_axis(worker)
        wire = group[0].wire
        flat = None
        if shards.size > 1 and local[group[0].name].is_cpu and self.is_large(group):
            flat = worker.ops.join_parts(_flatten_shards(group, local), shards.all_gather_request(None, -1, wire=wire))
        flat = flat or share_between_blocks(worker, _join_shards)(group, local)
        if is_secondary:
            return await gather_secondary(shards, flat, wire)
        return await shards.all_gather(flat, -1, wire=wire)

    def _unpack(self, group: tuple[Piece, ...], whole: Tensor | Sequence[Sequence[Tensor]]) -> Values:
        if isinstance(whole, Sequence):
            return {p.name: p.whole(torch.stack(parts)) for p, *parts in zip(group, *whole, strict=True)}
        chunks = whole.unflatten(-1, (group[0].count_shards(self.mesh), -1)).split([p.size for p in group], -1)
        return {p.name: p.whole(x) for p, x in zip(group, chunks, strict=True)}

    @property
    def pieces(self) -> dict[str, Piece]:
        """The shape and sharding of every parameter, by name."""
        return {piece.name: piece for unit in self.units for piece in unit.pieces}

    @property
    def moving(self) -> tuple[Piece, ...]:
        """The layouts of the parameters that training updates, which excludes frozen and unused ones."""
        return tuple(p for unit in self.units for p in unit.pieces if p.trained and p.reached)

    def pack(self, buffer: tuple[Piece, ...], gradients: Values, dtype: torch.dtype | None = None) -> Tensor:
        """Flatten unsharded ``gradients`` into a reduce-scatter input. ``buffer`` lists the parameters to include."""
        shards = buffer[0].count_shards(self.mesh)
        first = gradients[buffer[0].name]
        if first.is_cpu and self.is_large(buffer):
            shape = (*first.shape[: -len(buffer[0].shape)], shards * sum(p.size for p in buffer))
            return self.pack_into(buffer, gradients, first.new_empty(shape, dtype=dtype))
        flat = torch.cat([p.chunks(gradients[p.name], shards) for p in buffer], -1).flatten(-2)
        return flat if dtype is None else flat.to(dtype)

    def pack_into(self, buffer: tuple[Piece, ...], gradients: Values, out: Tensor, add: bool = False) -> Tensor:
        """Copy unsharded ``gradients`` into the flat reduce-scatter input ``out``, and return ``out``.

        ``buffer`` lists the parameters to include. With ``add``, their gradients are added to ``out`` instead.
        """
        columns = out.unflatten(-1, (self.mesh.shards, -1)).split([p.size for p in buffer], -1)
        for piece, chunks in zip(buffer, columns, strict=True):
            piece.write_chunks(gradients[piece.name], chunks, add)
        return out

    def is_large(self, buffer: tuple[Piece, ...]) -> bool:
        """Return whether any parameter in the bucket ``buffer`` has over 2**20 elements, which makes copies costly."""
        return self.mesh.shards * max(p.size for p in buffer) > _LARGE_PARAMETER

    def reduction_of(self, buffer: tuple[Piece, ...], worker: Worker) -> UsageHint:
        """Return a description of how a gradient bucket will be reduced. ``buffer`` lists the bucket's parameters.

        The result is a ``ReduceScatter`` object under FSDP or HSDP, and a ``Reduce`` (all-reduce) object under DDP. It
        is the string ``"own"`` if each rank keeps its own gradients. Nothing is sent.
        """
        mesh = worker.mesh
        wire = buffer[0].wire
        if mesh.shards.size > 1:
            return mesh.shards.reduce_scatter_request(None, -1, mean=True, wire=wire)
        if mesh.replicas.size > 1 and all(piece.synced for piece in buffer):
            return mesh.replicas.mean_request(None, wire=wire)
        return "own"

    async def scatter_flat(self, buffer: tuple[Piece, ...], packed: Any, worker: Worker) -> Any:
        """Reduce-scatter (mean) the gradient bucket ``packed`` over the FSDP group. ``buffer`` lists its parameters."""
        return await buffer[0]._get_shard_axis(worker).reduce_scatter(packed, -1, mean=True, wire=buffer[0].wire)

    def cut(self, buffer: tuple[Piece, ...], flat: Any, worker: Worker) -> Values:
        """Split the reduce-scatter output ``flat`` into a gradient shard for each parameter listed in ``buffer``."""
        return share_between_blocks(worker, self._cut)(buffer, worker.ops.realize(flat))

    async def average_buffer(self, buffer: tuple[Piece, ...], flat: Any, worker: Worker) -> Values:
        """Average the reduce-scatter output ``flat`` over replicas, and return the gradient shards by parameter name.

        ``buffer`` lists the parameters in ``flat``. A gradient is not averaged if its optimizer syncs replicas itself.
        """
        if all(piece.synced for piece in buffer):
            gradients = self._gradients.get(buffer, ())
            replicas = self.narrow_scope(worker, (piece.name for piece in buffer)).mesh.replicas
            mean = await replicas.mean(flat, wire=buffer[0].wire, gradients=gradients)
            return self.cut(buffer, mean, worker)
        values = self.cut(buffer, flat, worker)
        return values | await self.average(tuple(p for p in buffer if p.synced), values, worker)

    async def average(self, pieces: tuple[Piece, ...], values: Values, worker: Worker) -> Values:
        """Average gradient or weight shards over replicas in one all-reduce. With one replica, return an empty dict.

        ``pieces`` lists the parameters to include. ``values`` and the result map parameter names to this rank's shards.
        """
        if not pieces or self.mesh.replicas == 1:
            return {}
        flat = share_between_blocks(worker, _join_shards)(pieces, values)
        replicas = self.narrow_scope(worker, (piece.name for piece in pieces)).mesh.replicas
        mean = await replicas.mean(flat, wire=pieces[0].wire)
        return share_between_blocks(worker, self._cut)(pieces, mean)

    async def reduce_usage_map(self, worker: Worker) -> None:
        """Simulate the extra all-reduce of DDP's ``find_unused_parameters``. A no-op if no parameter can go unused."""
        if self.maybe_unused and self.mesh.shards == 1:
            sender = worker.labelled("grad_reduce", "unused parameters", "packed", "int32")
            usage_map = torch.zeros(sum(p.trained for unit in self.units for p in unit.pieces), dtype=torch.int32)
            await sender.mesh.replicas.sum(worker.ops.alike(usage_map))

    @staticmethod
    def _cut(pieces: tuple[Piece, ...], flat: Tensor) -> Values:
        chunks = flat.split([p.size for p in pieces], -1)
        return {p.name: p.local(x) for p, x in zip(pieces, chunks, strict=True)}


def _separate_experts(groups: Iterable[tuple[Piece, ...]]) -> tuple[tuple[Piece, ...], ...]:
    """Move expert-parallel parameters into separate buckets, because FSDP shards them over a smaller process group."""
    return tuple(
        tuple(p for p in group if p.placement.experts == size)
        for group in groups
        for size in sorted({p.placement.experts for p in group})
    )


def _flatten_shards(pieces: tuple[Piece, ...], local: Values) -> list[Tensor]:
    return [local[piece.name].flatten(-len(piece.shape)) for piece in pieces]


def _join_shards(pieces: tuple[Piece, ...], local: Values) -> Tensor:
    return torch.cat(_flatten_shards(pieces, local), -1)


def gradients_in_ready_order(unit: Unit, names: Collection[str], *, registered: bool) -> tuple[GradientReadiness, ...]:
    """Return the element count and ready time of an FSDP unit's gradients, earliest first.

    ``names`` lists the parameters to include. A ready time of 0.5 means halfway through the unit's backward pass. If
    that pass has separate parts (e.g. output head and embedding), the time refers to the gradient's own part.
    ``registered`` adds each parameter's position in the model, which orders DDP's buckets under
    ``find_unused_parameters``.
    """
    gradients = []
    for indices, gradient in unit.gradients or _estimate_readiness(unit):
        params = [unit.params[index] for index in indices]
        numbers = sum(prod(param.shape) for param in params if param.name in names)
        if numbers:
            gradients.append(replace(gradient, numbers=numbers, registered=gradient.registered if registered else 0))
    return tuple(gradients)


def _estimate_readiness(unit: Unit) -> Sequence[tuple[tuple[int, ...], GradientReadiness]]:
    """Estimate the fraction of an FSDP unit's backward pass after which each gradient is ready.

    The unit is modeled as a chain of linear layers, so each gradient takes time in proportion to its size. Returns
    ``((parameter index,), readiness)`` pairs, last parameter first.
    """
    numels = [prod(param.shape) if param.trained else 0 for param in unit.params]
    total = max(1, sum(numels))
    return [((i,), GradientReadiness(numels[i], sum(numels[i:]) / total)) for i in range(len(numels))][::-1]
