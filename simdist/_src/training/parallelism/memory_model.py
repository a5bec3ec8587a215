"""A model of one worker's memory over a training step, following the allocations of PyTorch's FSDP2 and DDP.

With sharding, it follows ``torch.distributed.fsdp._fully_shard`` (2.13). The running unit holds its unsharded
parameters and, in forward, its all-gather buffer. Prefetched units hold only their all-gather buffers. A unit's
gradients are copied into a reduce-scatter buffer in the reduce dtype, which lives until the next unit is reduced.
Reduced gradients are sharded and have the parameter dtype. With ``reshard_after_forward=N``, the worker keeps 1/N of a
unit, in the compute dtype, from the end of its forward pass until it is gathered again.

With one shard, it follows DDP. The worker holds all gradients plus, from the first step on, a copy of them in the
buckets (the default ``gradient_as_bucket_view=False``; pytorch/pytorch#41954). If the compute dtype differs from the
parameter dtype, weights are cast on first use and cached until backward ends, as autocast does.

Under ZeRO-1 and ZeRO-2, the worker keeps all parameters in the compute dtype, and gathers into them. Under ZeRO-1, it
also keeps all gradients in the reduce dtype, and reduce-scatters them in place, as Megatron-LM's distributed optimizer
does. Under ZeRO-2, it reduces them as FSDP2 does.

Experts that have only one shard need no communication buffers, and their gradients accumulate in place.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from typing import NamedTuple

from simdist._src.models.workload import Footprint
from simdist._src.training.parallelism.layout import Layout
from simdist._src.training.parallelism.pass_order import SegmentPass
from simdist._src.training.parallelism.unit_layout import UnitLayout


class MemorySnapshot(NamedTuple):
    """A worker's transient memory at one point of a step, in bytes, excluding the state kept between steps.

    Attributes:
        what: The phase: ``forward``, ``backward``, ``reduce`` or ``optimizer``.
        unit: The FSDP unit being run or reduced, or ``""`` for all units.
        micro: Micro-batch index, starting at 0.
        stretch: Index of the running segment (a part of one unit's forward call), or None outside of a segment.
        parameters: Parameters that are unsharded, kept as secondary shards, or cast to the compute dtype.
        buffers: All-gather buffers.
        unreduced: Unreduced gradients and their reduce-scatter buffer. Under DDP, all gradients and buckets.
        reduced: Reduced gradient shards.
        activations: Activations that other segments have saved for backward.
        working: This segment's saved activations and temporaries, including the loss, or the optimizer's temporaries.
    """

    what: str
    unit: str
    micro: int
    stretch: int | None
    parameters: float
    buffers: float
    unreduced: float
    reduced: float
    activations: float
    working: float

    @property
    def parts(self) -> dict[str, float]:
        """Bytes by memory category."""
        return dict(zip(self._fields[4:], self[4:], strict=True))

    @property
    def total(self) -> float:
        """Total bytes over all categories."""
        return sum(self[4:])

    @property
    def pools(self) -> tuple[float, float, float]:
        """Bytes by the stream that allocates them: compute, all-gather and reduce-scatter."""
        return self.total - self.buffers - self.reduced, self.buffers, self.reduced


class ElementSizes(NamedTuple):
    """Bytes per element of each dtype in a mixed-precision policy.

    Attributes:
        own: The dtype in which parameters are stored and updated.
        working: The compute dtype of forward and backward.
        reduced: The dtype in which gradients are reduced.
        frozen: The dtype in which frozen parameters are stored; None if it is ``own``.
    """

    own: int
    working: int
    reduced: int
    frozen: int | None = None


class _UnitElements(NamedTuple):
    """The elements of a unit on one worker, including padding.

    Attributes:
        params, grads: The unsharded parameters and gradients.
        gathered: The parameters that have several shards.
        grad_shards: The gradients after their reduction.
        local_grads: The gradients that have one shard.
    """

    params: float
    grads: float
    gathered: float
    grad_shards: float
    local_grads: float


def _count_elements(unit: UnitLayout, layout: Layout) -> _UnitElements:
    params = grads = gathered = grad_shards = local_grads = 0.0
    for piece in unit.pieces:
        shards = piece.count_shards(layout.mesh)
        params += shards * piece.size
        gathered += shards * piece.size if shards > 1 else 0
        if piece.trained and piece.reached:
            grads += shards * piece.size
            grad_shards += piece.size
            local_grads += piece.size if shards == 1 else 0
    return _UnitElements(params, grads, gathered, grad_shards, local_grads)


@dataclass
class _Allocations:
    """The bytes currently allocated, by category."""

    whole: dict[str, float] = field(default_factory=dict)
    raw: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    buffer: float = 0.0
    waiting: float = 0.0
    ddp: float = 0.0
    reduced: float = 0.0
    activations: float = 0.0


@dataclass(eq=False)
class MemoryTracker:
    """A tracker of one worker's memory through the forward, backward and optimizer phases of a step.

    Attributes:
        footprints: Activation memory of each forward segment for one worker's batch. None counts as zero.
        ahead: Number of prefetched FSDP units.
        micros: Number of micro-batches per step.
        reduces_last: Whether gradients are reduced only after the last micro-batch.
        update: Peak bytes that the optimizer, a compressor or an outer step gathers.
        copies_shards: Whether the step also allocates a copy of the local shards, as torch's ``foreach`` optimizers do.
    """

    layout: Layout
    footprints: Sequence[Footprint] | None
    widths: ElementSizes
    ahead: int
    micros: int = 1
    reduces_last: bool = True
    update: float = 0.0
    copies_shards: bool = True

    def __post_init__(self) -> None:
        layout = self.layout
        self._shards = layout.mesh.shards
        self._has_gather_buffers = self._shards > 1 and not layout.keeps_params
        self._keeps_gradients = layout.keeps_params and layout.sharding == "optimizer"
        self._numels = {unit.name: _count_elements(unit, layout) for unit in layout.units}
        self._now = _Allocations()
        self._moments: list[MemorySnapshot] = []

    def snapshots(self, skips_repeats: bool = False) -> list[MemorySnapshot]:
        """Return the peak memory of each FSDP unit's forward, backward and reduction, and the optimizer's, in order.

        Args:
            skips_repeats: Whether to leave out the micro-batches that repeat an earlier one's values, except the last.
        """
        now = self._now
        layout = self.layout
        trained = sum(self._grad_numel(unit) for unit in layout.units)
        if self._shards == 1 and layout.mesh.replicas > 1:
            now.ddp = trained * self.widths.own  # DDP's gradient buckets
        if layout.keeps_params:
            now.whole = {unit.name: self._count_resident_bytes(unit) for unit in layout.units}
        if self._keeps_gradients:
            now.ddp = trained * self.widths.reduced
        micro = 0
        while micro < self.micros:
            before = deepcopy(now)
            reduces = micro == self.micros - 1 or not self.reduces_last
            self._run(layout.passes.forward, micro, forward=True)
            self._run(layout.passes.backward, micro, forward=False, reduces=reduces)
            is_steady = skips_repeats and micro > 0 and now == before
            micro = max(micro + 1, self.micros - 1) if is_steady else micro + 1
        rows = sum(numels.grad_shards for numels in self._numels.values()) * self.widths.own
        # The optimizer needs its shard of the gradients in its own dtype.
        copies = self.copies_shards + (self._keeps_gradients and self.widths.reduced != self.widths.own)
        self._record("optimizer", "", self.micros - 1, None, working=copies * rows + self.update)
        return self._moments

    def _run(self, passes: Sequence[SegmentPass], micro: int, forward: bool, reduces: bool = True) -> None:
        now = self._now
        gathers = [unit for segment in passes for unit in segment.gathers]
        for segment in passes:
            for unit in segment.gathers:
                self._gather(unit)
                gathers.pop(0)
            gather_buffers = [self._buffer(unit) for unit in gathers[: self.ahead]] if self._has_gather_buffers else []
            if forward and self._has_gather_buffers and segment.gathers:
                gather_buffers.append(self._buffer(segment.gathers[-1]))  # The unit's own all-gather buffer
            footprint = self._footprint(segment)
            if footprint is not None and not forward:
                now.activations -= footprint.kept - footprint.held
            if segment.runs:
                phase = "forward" if forward else "backward"
                working = (
                    0.0
                    if footprint is None
                    else footprint.forward
                    if forward
                    else footprint.kept - footprint.held + footprint.backward
                )
                self._record(phase, segment.unit.name, micro, segment.stretch, sum(gather_buffers), working)
            if footprint is not None and forward:
                now.activations += footprint.kept
            elif footprint is not None:
                # Tied weights, such as an embedding reused as the head, have only one gradient.
                limit = self._grad_numel(segment.unit) * self.widths.working
                now.raw[segment.unit.name] = min(now.raw[segment.unit.name] + footprint.gradients, limit)
            if segment.frees:
                now.whole.pop(segment.unit.name, None)
                if forward and self.layout.secondary_shards > 1:
                    now.whole[segment.unit.name] = self._size(segment.unit) / self.layout.secondary_shards
            if segment.completes:
                self._complete(segment.unit, micro, sum(gather_buffers), reduces)
        if not forward:
            now.buffer = now.activations = 0.0
            if not self.layout.keeps_params:
                now.whole.clear()

    def _gather(self, unit: UnitLayout) -> None:
        widths = self.widths
        if unit.is_secondary:
            self._now.whole[unit.name] = self._size(unit)
        elif self._shards > 1:
            self._now.whole.setdefault(unit.name, self._size(unit))
        elif widths.working != widths.own:
            uncast = self._count_frozen(unit) * widths.working if widths.frozen == widths.working else 0
            self._now.whole.setdefault(unit.name, self._size(unit) - uncast)

    def _count_resident_bytes(self, unit: UnitLayout) -> float:
        """Return the bytes of a unit's whole parameters, less the worker's shards of those without a master copy."""
        widths = self.widths
        masters = self._numels[unit.name].grad_shards if widths.working != widths.own else 0.0
        narrower = self._count_frozen(unit) * (widths.own - (widths.frozen or widths.own))
        return self._size(unit) - (unit.shard_numel - masters) * widths.own + narrower

    def _count_frozen(self, unit: UnitLayout) -> float:
        """Return the elements of the worker's shards of a unit's frozen parameters."""
        return sum(piece.size for piece in unit.pieces if not piece.trained)

    def _complete(self, unit: UnitLayout, micro: int, gather_buffers: float, reduces: bool) -> None:
        """Reduce a unit's finished gradients, or accumulate them until the last micro-batch."""
        now = self._now
        numel = self._grad_numel(unit)
        if self._shards == 1:
            now.raw.pop(unit.name, None)
            now.ddp += numel * self.widths.own if micro == 0 else 0.0
            return
        if self._keeps_gradients:
            now.raw.pop(unit.name, None)
            return
        numels = self._numels[unit.name]
        numel -= numels.local_grads
        now.reduced += numels.local_grads * self.widths.own if micro == 0 else 0.0
        if not reduces:
            now.waiting += numel * self.widths.reduced if micro == 0 else 0.0
            now.raw.pop(unit.name, None)
            return
        if now.waiting:  # Added in place to the accumulated gradients
            now.raw.pop(unit.name, None)
        now.buffer = numel * self.widths.reduced
        scattered = numels.grad_shards - numels.local_grads
        now.reduced += scattered * self.widths.own if micro == 0 or self.reduces_last else 0.0
        self._record("reduce", unit.name, micro, None, gather_buffers)
        now.raw.pop(unit.name, None)
        now.waiting = max(0.0, now.waiting - numel * self.widths.reduced)

    def _record(
        self, what: str, unit: str, micro: int, stretch: int | None, gather_buffers: float = 0.0, working: float = 0.0
    ) -> None:
        now = self._now
        whole = sum(now.whole.values())
        raw = sum(now.raw.values()) + now.buffer + now.waiting + now.ddp
        self._moments.append(
            MemorySnapshot(
                what, unit, micro, stretch, whole, gather_buffers, raw, now.reduced, now.activations, working
            )
        )

    def _footprint(self, segment: SegmentPass) -> Footprint | None:
        return None if self.footprints is None or segment.stretch is None else self.footprints[segment.stretch]

    def _size(self, unit: UnitLayout) -> float:
        """Return the bytes of a unit's unsharded parameters, including padding."""
        return self._numels[unit.name].params * self.widths.working

    def _buffer(self, unit: UnitLayout) -> float:
        """Return the bytes of a unit's all-gather buffers."""
        return self._numels[unit.name].gathered * self.widths.working

    def _grad_numel(self, unit: UnitLayout) -> float:
        """Return the number of gradient elements in a unit, including padding."""
        return self._numels[unit.name].grads
