"""Sharded parameters in FSDP units: gather, reduce, and the way to and from the optimizer's stacks.

As in PyTorch's FSDP2 every parameter is cut along dimension 0 in ``shards`` equal chunks, the last ones padded with
zeros, and each unit travels as one flat buffer: member f's part of it is its chunk of every parameter, one after the
other. DDP is the same with one shard, HSDP adds an all-reduce of the reduced chunks over ``replicas``. Parameters
whose rule brings replicas together by itself stay out of that all-reduce. Frozen parameters are cut and gathered like
the others, and have no gradients.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

import torch
from torch import Tensor

from simdist.compat.members import LegacyLayout, adapt_shards
from simdist.errors import InputError
from simdist.optimizers.base import Rule
from simdist.optimizers.param_groups import Assignment, DecayOf, stacks
from simdist.parallelism.grad_readiness import gradients_of
from simdist.parallelism.pass_order import one_after_the_other, passes_of
from simdist.parallelism.unit_layout import Piece, UnitLayout
from simdist.program import MeshShape, Worker, together
from simdist.program.forward_segment import Stretch
from simdist.program.transfer_labels import Wire
from simdist.program.worker import Use

if TYPE_CHECKING:
    from simdist.workloads.workload import ParamSpec, Unit

Values = dict[str, Tensor]
#: when gradients are averaged over replicas (see the scenario's mesh); None: as is usual for the rule
GradientSync: TypeAlias = Literal["by_unit", "once"]


class Layout(LegacyLayout):
    """The parameters of a model on a mesh: units for the wire, stacks for the rules.

    Args:
        reshard_after_forward: see the scenario's mesh.
        vectors_apart: biases and norms travel as payloads of kind ``vectors``, beside those of the matrices.
        stretches: see :attr:`simdist.workloads.workload.Task.stretches`.
        decay_of: weight decay by parameter name.
        skips: see :attr:`simdist.workloads.workload.Task.skips`.
        gradient_sync: see the scenario's mesh.
        batched: whether rules get their matrices in batches (:func:`simdist.optimizers.param_groups.stacks`).

    Attributes:
        assignments: the parameters that move, in stacks, and their rules.
        still: names of the others: frozen ones, and those that no loss reaches.
        passes: what a micro-batch goes through.
        batched: whether there are such batches.
        syncs_once: whether gradients are averaged over replicas after the backward pass, those of all units together.
    """

    def __init__(
        self,
        units: Sequence[Unit],
        rule: Rule,
        mesh: MeshShape,
        reshard_after_forward: bool | None = None,
        vectors_apart: bool = False,
        stretches: Sequence[Stretch] | None = None,
        decay_of: DecayOf = lambda name: None,
        skips: bool = False,
        gradient_sync: GradientSync | None = None,
        batched: bool = False,
    ) -> None:
        for param in (param for unit in units for param in unit.params):
            if not param.shape:
                raise InputError(f"got the scalar parameter {param.name!r}; expected shape (1,) or more, to be sharded")
        self.mesh = mesh
        self.vectors_apart = vectors_apart
        params = [param for unit in units for param in unit.params]
        moving = [param for param in params if param.moves]
        self.assignments: tuple[Assignment, ...] = stacks(rule, moving, mesh, decay_of, skips, batched)
        self.batched = batched and any(a.rule.by_matrix for a in self.assignments)
        self.still = tuple(param.name for param in params if not param.moves)
        self._own_sync = {
            name: mesh.replicas > 1 and a.rule.syncs_replicas(a.stack.shape, a.stack.mesh)
            for a in self.assignments
            for name in a.parameters
        }
        # microsoft/dion's Dion gives FSDP the mesh of shards alone, and averages what is left in the optimizer's step
        usual: GradientSync = "once" if any(self._own_sync.values()) else "by_unit"
        self.syncs_once = (gradient_sync or usual) == "once"
        self.units = tuple(self._unit(unit, reshard_after_forward) for unit in units)
        self.passes = passes_of(self.units, stretches or one_after_the_other(units), mesh.shards)
        #: trained parameters that not every loss reaches: DDP tells all workers so, in a map that it reduces each step
        self.missed = tuple(param.name for param in params if param.trained and not (param.reached and param.always))
        #: what each buffer consists of, where a unit's gradients may cross replicas one by one
        self._gradients = {
            buffer: gradients_of(unit, {piece.name for piece in buffer}, registered=bool(self.missed))
            for unit, laid in zip(units, self.units, strict=True)
            for buffer in laid.buffers
            if mesh.shards == 1 and not self.syncs_once
        }

    def _unit(self, unit: Unit, reshard: bool | None) -> UnitLayout:
        pieces = tuple(self._piece(param) for param in unit.params)
        groups = [tuple(p for p in pieces if p.wire == wire) for wire in (None, "vectors")]
        # FSDP2 scatters the gradients that are there; DDP's buckets hold those of all trained parameters
        within = self.mesh.shards == 1
        buffers = [tuple(p for p in group if p.trained and (p.reached or within)) for group in groups]
        if within:
            buffers = [tuple(p for p in buffer if p.synced == kind) for buffer in buffers for kind in (True, False)]
        # FSDP2's default frees every unit after its forward pass but the root, which backward needs at once
        regather = (not unit.root if reshard is None else reshard) and self.mesh.shards > 1
        return UnitLayout(
            unit.name,
            pieces,
            tuple(group for group in groups if group),
            tuple(buffer for buffer in buffers if buffer),
            regather,
            unit.differentiated,
            unit.root,
            unit.again,
            unit.forward_flops,
            unit.backward_flops,
        )

    def _piece(self, param: ParamSpec) -> Piece:
        rows = -(-param.shape[0] // self.mesh.shards)
        wire: Wire | None = "vectors" if self.vectors_apart and len(param.shape) == 1 else None
        synced = not self._own_sync.get(param.name, False)
        return Piece(param.name, tuple(param.shape), rows, synced, wire, param.trained, param.reached)

    def shard(self, full: Values, worker: Worker) -> Values:
        """Return this worker's rows of every parameter, ``[..., rows, ...]``, from full values."""
        local = {}
        for unit in self.units:
            for piece in unit.pieces:
                chunks = piece.chunks(worker.ops.alike(full[piece.name]), self.mesh.shards)
                local[piece.name] = piece.local(worker.mesh.shards.share(chunks, -2).squeeze(-2))
        return adapt_shards(self, local, worker)

    def stack(self, local: Values) -> list[Tensor]:
        """Stack this worker's rows for the rules, ``[..., count, rows, ...]``, with all-zero dummies at the end."""
        return [assignment.joined(local) for assignment in self.assignments]

    def unstack(self, stacked: Iterable[Tensor]) -> Values:
        """Return this worker's rows ``[..., rows, ...]`` of the parameters in stacks."""
        found: Values = {}
        for assignment, x in zip(self.assignments, stacked, strict=True):
            found |= assignment.parted(x)
        return found

    async def gather(self, unit: UnitLayout, local: Values, worker: Worker) -> Values:
        """All-gather one unit: full values of its parameters from every shard's chunks."""
        found = await together(*(self._gather(group, local, worker) for group in unit.groups))
        return {name: x for group in found for name, x in group.items()}

    async def _gather(self, group: tuple[Piece, ...], local: Values, worker: Worker) -> Values:
        flat = torch.cat([local[p.name].flatten(-len(p.shape)) for p in group], -1)
        whole = await worker.mesh.shards.all_gather(flat, -1, wire=group[0].wire)
        chunks = whole.unflatten(-1, (self.mesh.shards, -1)).split([p.size for p in group], -1)
        return {p.name: p.whole(x) for p, x in zip(group, chunks, strict=True)}

    @property
    def moving(self) -> tuple[Piece, ...]:
        """The parameters that training changes."""
        return tuple(p for unit in self.units for p in unit.pieces if p.trained and p.reached)

    def pack(self, buffer: tuple[Piece, ...], gradients: Values, dtype: torch.dtype | None = None) -> Tensor:
        """Lay full gradients out as one flat buffer, chunk by chunk of the member that it is for.

        Args:
            dtype: to cast them to.
        """
        shards = self.mesh.shards
        flat = torch.cat([p.chunks(gradients[p.name], shards) for p in buffer], -1).flatten(-2)
        return flat if dtype is None else flat.to(dtype)

    def reduction_of(self, buffer: tuple[Piece, ...], worker: Worker) -> Use:
        """Return what the reduction of a buffer will first ask for."""
        mesh, wire = worker.mesh, buffer[0].wire
        if mesh.shards.size > 1:
            return mesh.shards.reduce_scatter_request(None, -1, mean=True, wire=wire)
        if mesh.replicas.size > 1 and all(piece.synced for piece in buffer):
            return mesh.replicas.mean_request(None, wire=wire)
        return "own"

    async def scatter_flat(self, buffer: tuple[Piece, ...], packed: Any, worker: Worker) -> Any:
        """Reduce-scatter one buffer over shards: this worker's rows, flat, perhaps not computed yet."""
        return await worker.mesh.shards.reduce_scatter(packed, -1, mean=True, wire=buffer[0].wire)

    def cut(self, buffer: tuple[Piece, ...], flat: Any, worker: Worker) -> Values:
        """Return this worker's rows of each parameter of a scattered buffer."""
        return self._cut(buffer, worker.ops.realize(flat))

    async def average_buffer(self, buffer: tuple[Piece, ...], flat: Any, worker: Worker) -> Values:
        """Average a scattered buffer over replicas, but for what rules bring together; return all of its rows."""
        if all(piece.synced for piece in buffer):
            gradients = self._gradients.get(buffer, ())
            mean = await worker.mesh.replicas.mean(flat, wire=buffer[0].wire, gradients=gradients)
            return self.cut(buffer, mean, worker)
        values = self.cut(buffer, flat, worker)
        return values | await self.average(tuple(p for p in buffer if p.synced), values, worker)

    async def average(self, pieces: tuple[Piece, ...], values: Values, worker: Worker) -> Values:
        """Average some parameters' rows over replicas, as one flat buffer."""
        if not pieces or self.mesh.replicas == 1:
            return {}
        flat = torch.cat([values[p.name].flatten(-len(p.shape)) for p in pieces], -1)
        return self._cut(pieces, await worker.mesh.replicas.mean(flat, wire=pieces[0].wire))

    @staticmethod
    def _cut(pieces: tuple[Piece, ...], flat: Tensor) -> Values:
        chunks = flat.split([p.size for p in pieces], -1)
        return {p.name: p.local(x) for p, x in zip(pieces, chunks, strict=True)}
