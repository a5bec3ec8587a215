"""Seconds of computing: arithmetic, memory or launches, whichever takes longest, or measured times."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from simdist.communication.descriptors import ComputeOp, StepOps, WaveOps
from simdist.errors import InputError, suggest
from simdist.timing.compute.codec_times import CodecTimes

#: purposes of what is computed unit by unit
PASSES = ("forward", "backward")
#: purpose of all that an update computes
OPTIMIZER = "optimizer"

#: measured seconds in a step: of (pass, FSDP unit), unit None being all other units; of ("optimizer", its name)
Profile: TypeAlias = "Mapping[tuple[str, str | None], float]"


@dataclass(frozen=True)
class ComputeModel:
    """How long workers take.

    Attributes:
        flops_per_second: of a worker of speed one, in work that ``rates`` does not name.
        slowness: per worker, how much longer it takes than one of speed one.
        memory_bytes_per_second: rate at which that worker reads or writes its memory; None: at once.
        profile: measured seconds, which stand in for the roofline.
        stragglers: step to each worker's further slowness in it; None: none.
        source: what the profile is called in messages.
        rates: (kind of work, number format) to the FLOP/s of a worker of speed one (:mod:`simdist.compute_types`).
        launch_seconds: that such a worker takes at least for each kernel.
        codecs: measured seconds of encoding and decoding, which stand in for the roofline.
        contention: share of a collective's time that passes lose beside it, where it is as fast as ``links``.
        links: bytes per second through a worker from which on they lose no more; None: they lose that at any rate.
    """

    flops_per_second: float
    slowness: tuple[float, ...]
    memory_bytes_per_second: float | None = None
    profile: Profile | None = None
    stragglers: Callable[[int], tuple[float, ...]] | None = None
    source: str = "compute.profile"
    rates: Mapping[tuple[str, str], float] = field(default_factory=dict)
    launch_seconds: float = 0.0
    codecs: CodecTimes | None = None
    contention: float = 0.0
    links: float | None = None

    @classmethod
    def of_speeds(cls, flops_per_second: Sequence[float]) -> ComputeModel:
        """Return workers of given speeds in FLOP/s, with memory that is never the bottleneck."""
        first = flops_per_second[0]
        return cls(first, tuple(first / speed for speed in flops_per_second))

    @property
    def workers(self) -> int:
        return len(self.slowness)

    def roofline(self, op: ComputeOp) -> float:
        """Return the seconds of one operation on a worker of speed one.

        Arithmetic, memory or launches, whichever takes longest (Williams, Waterman & Patterson 2009, Roofline; a
        kernel's launch is hidden by the one that runs); or what was measured of encoding and decoding.
        """
        measured = None if self.codecs is None else self.codecs.seconds(op)
        if measured is not None:
            return measured
        arithmetic = op.flops / self.rates.get((op.work, op.format), self.flops_per_second)
        launches = op.kernels * self.launch_seconds
        if self.memory_bytes_per_second is None:
            return max(arithmetic, launches)
        return max(arithmetic, op.memory_bytes / self.memory_bytes_per_second, launches)

    def step_seconds(self, step: StepOps) -> dict[tuple[int, int], float]:
        """Return the seconds of every compute operation of a step, by (wave, item), on a worker of speed one.

        Measured seconds are shared among the operations that they are of, in proportion to roofline times (equally
        where these are zero), and add up to what was measured.

        Raises:
            InputError: when the profile names a unit that the step has not.
        """
        ops = {
            (wave, item): op
            for wave, items in enumerate(step)
            for item, op in enumerate(items)
            if isinstance(op, ComputeOp)
        }
        seconds = {place: self.roofline(op) for place, op in ops.items()}
        if self.profile is None:
            return seconds
        if any(op.purpose == "backward" for op in ops.values()):
            # forward is over: the record (paced runs hand in shorter ones) shows all units there are
            check_units(self.profile, {op.tensor for op in ops.values() if op.purpose in PASSES}, self.source)
        places: dict[tuple[str, str | None], list[tuple[int, int]]] = {}
        for place, op in ops.items():
            key = _measured_as(op, self.profile)
            if key is not None:
                places.setdefault(key, []).append(place)
        for key, among in places.items():
            total = math.fsum(seconds[place] for place in among)
            for place in among:
                share = seconds[place] / total if total > 0 else 1 / len(among)
                seconds[place] = self.profile[key] * share
        return seconds

    def same_passes(self, step: StepOps, known: tuple[ComputeOp, ...]) -> tuple[ComputeOp, ...]:
        """Return the passes of a step, or where it has none those ``known`` of other steps and workers.

        Raises:
            InputError: where they differ under a profile, whose seconds are those of a whole step.
        """
        own = tuple(op for wave in step for op in wave if isinstance(op, ComputeOp) and op.purpose in PASSES)
        if self.profile is not None and own and known and own != known:
            raise InputError(
                f"{self.source}: got the seconds of one step, for a schedule whose steps or workers run different "
                "passes; expected compute.profile: null"
            )
        return own or known

    def coding_seconds(self, ops: WaveOps) -> float:
        """Return what encoding or decoding all that travels in a wave takes a worker of speed one."""
        return math.fsum(self.roofline(op) for op in ops if isinstance(op, ComputeOp))

    def slowness_in(self, step: int) -> tuple[float, ...]:
        """Return how much longer each worker takes in a step (from 1) than one of speed one."""
        if self.stragglers is None:
            return self.slowness
        return tuple(fixed * more for fixed, more in zip(self.slowness, self.stragglers(step), strict=True))


def check_units(profile: Profile, units: Iterable[str], source: str) -> None:
    """Raise InputError, which begins with ``source``, when a profile names a unit that is none of ``units``."""
    known = sorted(units)
    for purpose, unit in profile:
        if purpose in PASSES and unit is not None and unit not in known:
            raise InputError(
                f"{source}, {purpose}.{unit}: got a unit that this model has not; expected one of {', '.join(known)}."
                f"{suggest(unit, known)}"
            )


def _measured_as(op: ComputeOp, profile: Profile) -> tuple[str, str | None] | None:
    """Return the entry of a profile that an operation belongs to; None: to no one."""
    own = (op.purpose, op.tensor if op.purpose in PASSES else op.method)
    # an optimizer entry without a name covers everything outside the passes
    rest = (op.purpose if op.purpose in PASSES else OPTIMIZER, None)
    return own if own in profile else rest if rest in profile else None
