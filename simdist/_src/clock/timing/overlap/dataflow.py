"""Overlap policy that sends each message between replicas as soon as its inputs exist."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any, ClassVar, Final, Literal

from pydantic import PrivateAttr, ValidationError, ValidatorFunctionWrapHandler, field_validator

from simdist._src.base.settings import PositiveInt
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, StepOps
from simdist._src.clock.timing.event.types import Op
from simdist._src.clock.timing.graph.tasks import GraphBuilder, StepGraph, communicator_stream, parallel_stream
from simdist._src.clock.timing.overlap.bucket_stages import Items, Stage, build_stages, crosses_replicas, get_scope
from simdist._src.clock.timing.overlap.fsdp import FSDP
from simdist._src.clock.timing.overlap.passes import COMPRESSION_STREAM, BarrierWave, RecordedPass, split_into_passes
from simdist._src.clock.timing.overlap.policy import overlaps
from simdist._src.worker.program.transfer_labels import DIAGNOSTIC

AUTO: Final = "auto"
#: The largest number that ``auto`` takes.
MAX_AUTO_BUCKETS = 8


def _parse_buckets(value: Any, validate: ValidatorFunctionWrapHandler) -> Any:
    # Pydantic would report one error for each member of the union.
    try:
        return validate(value)
    except ValidationError:
        raise ValueError(f"got {value!r}; expected a whole number above zero, or {AUTO!r}") from None


@dataclass
class _Stretch:
    """Consecutive forward and backward passes, if any, and the operations after them up to the next barrier."""

    passes: list[RecordedPass] = field(default_factory=list)
    waves: list[int] = field(default_factory=list)

    def list_reductions(self, step: StepOps) -> list[int]:
        """Return the waves of the passes' gradient reductions that name their parameters."""
        return [wave for traversal in self.passes for wave in traversal.reductions if _has_scopes(step, wave)]

    def has_exchange(self, step: StepOps) -> bool:
        """Return whether a message that buckets can divide crosses between replicas."""
        ops = (op for wave in (*self.list_reductions(step), *self.waves) for op in step[wave])
        return any(crosses_replicas(op) and not _is_diagnostic(op) for op in ops)


@overlaps.register("dataflow")
class Dataflow(FSDP):
    """FSDP2's schedule within a replica, while gradients and factors cross between replicas as soon as they exist.

    The FSDP units form buckets in the order of the backward pass. Once a bucket's gradients are reduced over the
    shards, it is compressed and exchanged during the rest of that pass. Its messages leave together unless one depends
    on another: AdamW needs one exchange, and Orth-Dion two. ``simdist.optim`` runs this schedule with the argument
    ``buckets``. It is the default. A schedule whose results depend on arrival order gets ``none`` in its place.

    Whatever needs all gradients at once postpones the updates, and with them an optimizer's low-rank factors, until
    the backward pass has ended: ``clip_grad_norm``, SAM, robust aggregation, a gradient hook or an adaptive rank.

    Attributes:
        buckets: number of buckets, with equally many units each. With 1, nothing is sent during the backward pass.
            More buckets leave fewer bytes for the end, but launch more kernels and idle the ranks that update none of a
            bucket's matrices. ``auto`` takes the fastest of 1, 2, 4 and 8 under the run's conditions, and the output
            names it.
        in_turn: whether a bucket starts only once the previous one has begun its last exchange, and the buckets' final
            updates follow the backward pass in order. ``simdist.optim`` does so, because NCCL needs the same order of
            collectives on all ranks. With two exchanges, each bucket then adds the link's latency, so fewer buckets
            can be faster. If false, no bucket waits for another.
        communicators: number of process groups between replicas, which buckets that start in turn use in rotation. A
            bucket's exchange waits for the previous one on its group. More of them hide more latency, but each takes
            GPU memory. Null gives every bucket its own.
    """

    overlaps_updates: ClassVar[bool] = True

    policy: str = "dataflow"
    buckets: PositiveInt | Literal["auto"] = AUTO
    in_turn: bool = True
    communicators: PositiveInt | None = 2

    #: Resolves ``auto`` in place of the clock, in replays of single draws from a run's varying conditions.
    _resolve: Callable[..., int | None] | None = PrivateAttr(None)

    _check_buckets = field_validator("buckets", mode="wrap")(_parse_buckets)

    @property
    def max_buckets(self) -> int:
        """The given number, or else the largest that ``auto`` takes. A clock replaces ``auto`` wherever it matters."""
        return self.buckets if isinstance(self.buckets, int) else MAX_AUTO_BUCKETS

    def graph(self, step: StepOps) -> StepGraph:
        builder = GraphBuilder(step)
        before: tuple[int, ...] = ()
        for part in _split_at_barriers(step):
            if isinstance(part, BarrierWave):
                before = builder.add([part.wave], before, parallel_stream) or before
            else:
                before = self._add_stretch(builder, part, before)
        return builder.graph()

    def _add_stretch(self, builder: GraphBuilder, stretch: _Stretch, before: tuple[int, ...]) -> tuple[int, ...]:
        step = builder.step
        reductions = stretch.list_reductions(step)
        waves = [builder.items(wave) for wave in (*reductions, *stretch.waves)]
        scoped = [[item for item in wave if not _is_diagnostic(item.op)] for wave in waves]
        if not stretch.has_exchange(step):
            before = self.add_passes(builder, stretch.passes, before) if stretch.passes else before
            for wave in stretch.waves:
                before = builder.add([wave], before, parallel_stream) or before
            return before
        moved = set(reductions)
        passes = [
            replace(traversal, reductions=[n for n in traversal.reductions if n not in moved])
            for traversal in stretch.passes
        ]
        before = self._add_buckets(builder, passes, scoped, before)
        for items in waves:  # diagnostics take no time, so they may wait for the end
            diagnostics = [item for item in items if _is_diagnostic(item.op)]
            before = builder.add_items(diagnostics, before, parallel_stream) or before
        return before

    def _add_buckets(
        self, builder: GraphBuilder, passes: list[RecordedPass], waves: list[Items], before: tuple[int, ...]
    ) -> tuple[int, ...]:
        if not passes:
            return _add_stages(builder, build_stages(waves, lambda unit: 0)[0], before, "")
        last_passes = self._find_last_passes(builder.step, passes)
        final = max(number for number, step_pass in enumerate(passes) if step_pass.compute is not None)
        stages = build_stages(waves, lambda unit: last_passes.get(unit, final))
        names = {number: f" (bucket {index + 1})" for index, number in enumerate(sorted(stages))}
        reduced: list[int] = []
        #: The tasks that precede the latest exchange, which is issued when they end.
        issued: tuple[int, ...] = ()
        #: For each bucket, the tasks that end its early part, its remaining stages and its name.
        remainders: list[tuple[tuple[int, ...], Sequence[Stage], str]] = []

        def follow(number: int, last: tuple[int, ...]) -> tuple[int, ...]:
            nonlocal issued
            reduced.extend(last)
            if number not in stages:
                return ()
            if not self.in_turn:
                return _add_stages(builder, stages[number], tuple(reduced), names[number])
            early = _count_early_stages(stages[number], is_last=number == final)
            ends = tuple(dict.fromkeys((*reduced, *issued)))
            previous = len(remainders) - (self.communicators or len(stages))
            in_flight = remainders[previous][0] if previous >= 0 else ()
            for stage in stages[number][:early]:
                issued = tuple(dict.fromkeys((*_add_local_work(builder, stage, ends, names[number]), *in_flight)))
                ends = _add_exchange(builder, stage, issued, names[number])
            remainders.append((ends, stages[number][early:], names[number]))
            return ()

        last = self.schedule_passes(builder, passes, before, follow) + issued
        for ends, remaining, name in remainders:
            last = _add_stages(builder, remaining, tuple(dict.fromkeys((*last, *ends))), name)
        return last

    def _find_last_passes(self, step: StepOps, passes: Sequence[RecordedPass]) -> dict[str, int]:
        """Map each FSDP unit with a backward pass to the index in ``passes`` that completes its gradient bucket."""
        completed = _find_backward_passes(step, passes)
        units = sorted(completed, key=completed.__getitem__)
        buckets = [index * self.max_buckets // len(units) for index in range(len(units))]
        ends = {bucket: completed[unit] for bucket, unit in zip(buckets, units, strict=True)}
        return {unit: ends[bucket] for bucket, unit in zip(buckets, units, strict=True)}


@lru_cache(maxsize=64)
def count_divided_units(step: StepOps) -> int:
    """Return the number of FSDP units that a step's buckets divide among themselves; zero if it has no buckets."""
    stretches = (part for part in _split_at_barriers(step) if isinstance(part, _Stretch) and part.has_exchange(step))
    return max((len(_find_backward_passes(step, stretch.passes)) for stretch in stretches), default=0)


def _find_backward_passes(step: StepOps, passes: Sequence[RecordedPass]) -> dict[str, int]:
    """Map each FSDP unit with a backward pass to the index in ``passes`` of its last one."""
    return {
        op.tensor: number
        for number, step_pass in enumerate(passes)
        if step_pass.compute is not None and not step_pass.forward
        for op in step[step_pass.compute]
        if isinstance(op, ComputeOp)
    }


def _split_at_barriers(step: StepOps) -> Iterator[_Stretch | BarrierWave]:
    stretch = _Stretch()
    for section in split_into_passes(step):
        if isinstance(section, BarrierWave) and _has_scopes(step, section.wave):
            stretch.waves.append(section.wave)
            continue
        yield stretch
        stretch = _Stretch()
        if isinstance(section, BarrierWave):
            yield section
        else:
            stretch.passes = section
    yield stretch


def _count_early_stages(stages: Sequence[Stage], is_last: bool) -> int:
    """Return how many of a gradient bucket's stages (local work, then collectives) precede all final updates.

    They extend to its last cross-replica exchange, or if ``is_last`` to its first, which other buckets' updates hide.
    """
    counts = [index + 1 for index, stage in enumerate(stages) if stage.exchange] or [0]
    return counts[0] if is_last else counts[-1]


def _add_stages(builder: GraphBuilder, stages: Sequence[Stage], last: tuple[int, ...], name: str) -> tuple[int, ...]:
    """Add a gradient bucket's tasks after tasks ``last``, on streams with suffix ``name``; return its final tasks."""
    for stage in stages:
        last = _add_exchange(builder, stage, _add_local_work(builder, stage, last, name), name)
    return last


def _add_local_work(builder: GraphBuilder, stage: Stage, last: tuple[int, ...], name: str) -> tuple[int, ...]:
    for items in stage.local.values():
        last = builder.add_items(items, last, lambda op: communicator_stream(op) + name, COMPRESSION_STREAM)
    return last


def _add_exchange(builder: GraphBuilder, stage: Stage, last: tuple[int, ...], name: str) -> tuple[int, ...]:
    if not stage.exchange:
        return last
    return builder.add_items(stage.exchange, last, lambda op: parallel_stream(op) + name, COMPRESSION_STREAM)


def _is_diagnostic(op: Op) -> bool:
    return isinstance(op, CollectiveOp) and op.purpose == DIAGNOSTIC


def _has_scopes(step: StepOps, wave: int) -> bool:
    """Return whether each operation in ``step[wave]`` names the parameters it uses or only collects diagnostics."""
    return all(get_scope(op) is not None or _is_diagnostic(op) for op in step[wave])
