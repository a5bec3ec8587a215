"""The memory of one worker through a step, moment by moment, where PyTorch's FSDP2 or DDP hold what they hold.

With shards, as ``torch.distributed.fsdp._fully_shard`` (2.13) does it: of a unit that runs there are its gathered
parameters and, in forward, the buffer that they came in; of the units that are gathered in advance the buffer alone. A
unit's gradients are copied into a buffer of the format in which they are reduced; that buffer lives until the next unit
is reduced. Reduced gradients are of this worker's rows, in the format of its parameters.

With one shard as DDP does it: the gradients of all parameters, and buckets that hold a copy of them from the first step
on (``gradient_as_bucket_view=False``, the default; pytorch/pytorch#41954). Weights that the passes work with in another
format are copied when they are first used, and live as long as the passes (autocast's cache).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from simdist.parallelism.pass_order import Pass

if TYPE_CHECKING:
    from simdist.parallelism.layout import Layout
    from simdist.parallelism.unit_layout import UnitLayout
    from simdist.workloads.workload import Footprint


class Moment(NamedTuple):
    """What is there at a moment of a step, in bytes, besides what a worker holds between steps.

    Attributes:
        what: ``forward``, ``backward``, ``reduce`` or ``optimizer``.
        unit: the unit that runs or is reduced; "": all.
        micro: number of the micro-batch, from 0.
        stretch: number among the task's stretches; None: of no one.
        parameters: as the passes work with them: gathered, or copied to another format.
        buffers: that gathered parameters travel in.
        unreduced: gradients that are not reduced yet, the buffer that they travel in, and all that DDP has.
        reduced: reduced gradients of this worker's rows.
        activations: what other passes have kept for the way back.
        working: what this pass keeps, makes and frees, the loss among it; or temporaries of the update.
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
        """The sizes by their names."""
        return dict(zip(self._fields[4:], self[4:], strict=True))

    @property
    def total(self) -> float:
        """All of it."""
        return sum(self.parts.values())

    @property
    def pools(self) -> tuple[float, float, float]:
        """The same by the stream that it is allocated on: computing, gathering, reducing."""
        return self.total - self.buffers - self.reduced, self.buffers, self.reduced


class Widths(NamedTuple):
    """Bytes of a number.

    Attributes:
        own: as parameters are held and updated.
        working: as the passes work with them.
        reduced: as gradients are reduced.
    """

    own: int
    working: int
    reduced: int


@dataclass
class _Now:
    """What is there."""

    whole: dict[str, float] = field(default_factory=dict)
    raw: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    buffer: float = 0.0
    waiting: float = 0.0
    ddp: float = 0.0
    reduced: float = 0.0
    activations: float = 0.0


class Residence:
    """Follows the memory of one worker through the passes of a step.

    Args:
        footprints: of every stretch of the task, for one worker's batch; None: not known, and counted as nothing.
        ahead: how many units are gathered in advance.
        micros: how many micro-batches a step has.
        reduces_last: whether gradients wait for the last of them.
        update: bytes that the update collects at once; it makes a copy of this worker's rows besides, as torch's
            ``foreach`` optimizers do.
    """

    def __init__(
        self,
        layout: Layout,
        footprints: Sequence[Footprint] | None,
        widths: Widths,
        ahead: int,
        micros: int = 1,
        reduces_last: bool = True,
        update: float = 0.0,
    ) -> None:
        self._layout, self._footprints, self._widths = layout, footprints, widths
        self._ahead, self._micros, self._reduces_last = ahead, micros, reduces_last
        self._update, self._shards = update, layout.mesh.shards
        self._now = _Now()
        self._moments: list[Moment] = []

    def moments(self) -> list[Moment]:
        """Return the peak of every pass and reduction of a step, in order."""
        now, layout = self._now, self._layout
        trained = sum(self._trained(unit) for unit in layout.units)
        if self._shards == 1 and layout.mesh.replicas > 1:
            now.ddp = trained * self._widths.own  # the buckets
        for micro in range(self._micros):
            reduces = micro == self._micros - 1 or not self._reduces_last
            self._run(layout.passes.forward, micro, forward=True)
            self._run(layout.passes.backward, micro, forward=False, reduces=reduces)
        rows = trained / self._shards * self._widths.own
        self._note("optimizer", "", self._micros - 1, None, working=rows + self._update)
        return self._moments

    def _run(self, passes: Sequence[Pass], micro: int, forward: bool, reduces: bool = True) -> None:
        now, gathers = self._now, [unit for one in passes for unit in one.gathers]
        for one in passes:
            for unit in one.gathers:
                self._gather(unit)
                gathers.pop(0)
            coming = [self._size(unit) for unit in gathers[: self._ahead]] if self._shards > 1 else []
            if forward and self._shards > 1 and one.gathers:
                coming.append(self._size(one.gathers[-1]))  # the buffer that the unit came in
            own = self._footprint(one)
            if own is not None and not forward:
                now.activations -= own.kept - own.held
            if one.runs:
                what = "forward" if forward else "backward"
                working = 0.0 if own is None else own.forward if forward else own.kept - own.held + own.backward
                self._note(what, one.unit.name, micro, one.stretch, sum(coming), working)
            if own is not None and forward:
                now.activations += own.kept
            elif own is not None:
                # of a head that is the embedding there is one gradient, too
                most = self._trained(one.unit) * self._widths.working
                now.raw[one.unit.name] = min(now.raw[one.unit.name] + own.gradients, most)
            if one.frees:
                now.whole.pop(one.unit.name, None)
            if one.completes:
                self._complete(one.unit, micro, sum(coming), reduces)
        if not forward:
            now.buffer = now.activations = 0.0
            now.whole.clear()

    def _gather(self, unit: UnitLayout) -> None:
        if self._shards > 1 or self._widths.working != self._widths.own:
            self._now.whole[unit.name] = self._size(unit)

    def _complete(self, unit: UnitLayout, micro: int, coming: float, reduces: bool) -> None:
        """A unit's gradients are complete: reduce them, or let them wait for the last micro-batch."""
        now, own = self._now, self._trained(unit)
        if self._shards == 1:
            now.raw.pop(unit.name, None)
            now.ddp += own * self._widths.own if micro == 0 else 0.0
            return
        if not reduces:
            now.waiting += own * self._widths.reduced if micro == 0 else 0.0
            now.raw.pop(unit.name, None)
            return
        if now.waiting:  # added to what waits
            now.raw.pop(unit.name, None)
        now.buffer = own * self._widths.reduced
        now.reduced += own / self._shards * self._widths.own if micro == 0 or self._reduces_last else 0.0
        self._note("reduce", unit.name, micro, None, coming)
        now.raw.pop(unit.name, None)
        now.waiting = max(0.0, now.waiting - own * self._widths.reduced)

    def _note(
        self, what: str, unit: str, micro: int, stretch: int | None, coming: float = 0.0, working: float = 0.0
    ) -> None:
        now = self._now
        whole, raw = sum(now.whole.values()), sum(now.raw.values()) + now.buffer + now.waiting + now.ddp
        self._moments.append(
            Moment(what, unit, micro, stretch, whole, coming, raw, now.reduced, now.activations, working)
        )

    def _footprint(self, one: Pass) -> Footprint | None:
        return None if self._footprints is None or one.stretch is None else self._footprints[one.stretch]

    def _size(self, unit: UnitLayout) -> float:
        """Return the bytes of a unit's gathered parameters, padding included."""
        return float(sum(piece.size for piece in unit.pieces) * self._shards * self._widths.working)

    def _trained(self, unit: UnitLayout) -> float:
        """Return how many of a unit's numbers have gradients, padding included."""
        return float(sum(piece.size for piece in unit.pieces if piece.trained and piece.reached) * self._shards)
