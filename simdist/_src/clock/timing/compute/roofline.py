"""Compute time model: a roofline estimate, optionally overridden by measured times."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

from simdist._src.base.errors import InputError, suggest
from simdist._src.clock.communication.descriptors import ComputeOp, StepOps, WaveOps
from simdist._src.clock.timing.compute.codec_times import CodecTimes
from simdist._src.clock.timing.compute.eager_costs import EagerCosts, is_unfused
from simdist._src.clock.timing.compute.operator_model import OperatorModel
from simdist._src.clock.timing.compute.stragglers import WeightedSteps

#: Purposes of the operations that run once per FSDP unit.
PASSES = ("forward", "backward")
#: Profile key for all computation in the optimizer update.
OPTIMIZER = "optimizer"
_FUSED = EagerCosts(0.0, 1.0)

#: Measured seconds per step, keyed by (pass, FSDP unit) or ("optimizer", optimizer name). A unit of None stands for all
#: units that are not listed.
Profile: TypeAlias = "Mapping[tuple[str, str | None], float]"


@dataclass(frozen=True)
class ComputeModel:
    """Model of the time that each worker needs for compute operations.

    All rates and times refer to a reference worker with relative speed 1.

    Attributes:
        flops_per_second: FLOP/s for kinds of work that are not listed in ``rates``.
        slowness: constant slowdown factor of each worker relative to the reference worker.
        memory_bytes_per_second: memory bandwidth, or None if memory access takes no time.
        profile: measured times that replace the roofline estimate.
        stragglers: maps a step to each worker's additional slowdown factor; None means no stragglers.
        sample_stragglers: returns so many steps that stand for all those of ``stragglers``.
        source: name of the profile in error messages.
        rates: FLOP/s by (kind of work, dtype); see :mod:`simdist._src.base.compute_types`.
        launch_seconds: minimum time per kernel.
        codecs: measured encoding and decoding times that replace the roofline estimate.
        contention: seconds that forward and backward lose per second of a collective that overlaps with them, if it
            runs at the rate ``links``.
        links: the device's link bandwidth in bytes per second. None applies ``contention`` at any rate.
        multiprocessors: their number in the device. Each of NCCL's channels holds one.
        batch_share: the worker's batch size relative to the configured one; scales its forward and backward time.
        by_worker: one ``ComputeModel`` per worker if devices or batch sizes differ; otherwise empty.
        operators: per-operator time model of forward and backward; None uses the ``training`` entry of ``rates``.
        pass_scale: factor on the estimated time of the forward and backward passes.
        host_bytes_per_second: the rate of copies between the device and its host.
        is_mean_profile: whether ``profile`` is a mean over steps, whose passes may then differ.
        profiled_flops: the forward FLOPs of the step that ``profile`` measured, if they are known.
        eager: the cost of unfused operators outside the passes, if the device has it.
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
    multiprocessors: float = math.inf
    batch_share: float = 1.0
    by_worker: tuple[ComputeModel, ...] = ()
    operators: OperatorModel | None = None
    pass_scale: float = 1.0
    host_bytes_per_second: float = math.inf
    is_mean_profile: bool = False
    eager: EagerCosts | None = None
    profiled_flops: float | None = None
    sample_stragglers: Callable[[int], WeightedSteps] | None = None

    def get_worker_model(self, worker: int) -> ComputeModel:
        """Return the ``ComputeModel`` for ``worker``'s device. The caller must still apply any straggler slowdown."""
        return self.by_worker[worker] if self.by_worker else self

    @property
    def workers(self) -> int:
        return len(self.slowness)

    def roofline(self, op: ComputeOp) -> float:
        """Return the duration of one operation on a worker with relative speed 1, in seconds.

        This is the maximum of arithmetic, memory and kernel launch time (Williams, Waterman & Patterson 2009,
        Roofline); a launch overlaps with the running kernel. Two attributes replace this formula when they are set:
        ``self.codecs`` has measured times for compression, and ``self.operators`` estimates a forward or backward pass
        from its matmuls, attention and other operators.
        """
        if op.operators is not None and self.operators is not None:
            return self.pass_scale * self.operators.estimate_seconds(op)
        return self._apply_roofline(op) * (self.pass_scale if _is_pass(op) else 1.0)

    def select_eager_costs(self, op: ComputeOp) -> EagerCosts:
        """Return what an operation costs beyond a fused kernel."""
        return self.eager if self.eager and not _is_pass(op) and is_unfused(op) else _FUSED

    def _apply_roofline(self, op: ComputeOp) -> float:
        measured = None if self.codecs is None else self.codecs.seconds(op)
        if measured is not None:
            return measured
        if op.work == "host_copy":
            return op.memory_bytes / self.host_bytes_per_second
        eager = self.select_eager_costs(op)
        arithmetic = op.flops / self.rates.get((op.work, op.format), self.flops_per_second)
        memory = eager.traffic_factor * op.memory_bytes / (self.memory_bytes_per_second or math.inf)
        return eager.call_seconds + max(arithmetic, memory, op.kernels * self.launch_seconds)

    def step_seconds(self, step: StepOps) -> dict[tuple[int, int], float]:
        """Return the seconds of each compute operation of a training step on a worker with relative speed 1.

        Key (i, j) is operation j of the step's i-th set of concurrent operations. A time measured in ``self.profile``
        may cover several operations. They share that time in proportion to their roofline times (equally if all zero).

        Raises:
            InputError: if the measured times name an FSDP unit that is not in the step, or belong to other passes.
        """
        ops = {
            (wave, item): op
            for wave, items in enumerate(step)
            for item, op in enumerate(items)
            if isinstance(op, ComputeOp)
        }
        seconds = {place: self.roofline(op) for place, op in ops.items()}
        if self.batch_share != 1:
            seconds |= {place: seconds[place] * self.batch_share for place, op in ops.items() if op.purpose in PASSES}
        if self.profile is None:
            return seconds
        if any(op.purpose == "backward" for op in ops.values()):
            # Paced runs pass partial steps; all units are known only once backward has started.
            check_units(self.profile, {op.tensor for op in ops.values() if op.purpose in PASSES}, self.source)
        if any(op.purpose == OPTIMIZER for op in ops.values()):  # a partial step has all its passes by then
            self._check_flops(math.fsum(op.flops for op in ops.values() if op.purpose == "forward"))
        places: dict[tuple[str, str | None], list[tuple[int, int]]] = {}
        for place, op in ops.items():
            key = _profile_key(op, self.profile)
            if key is not None:
                places.setdefault(key, []).append(place)
        for key, covered in places.items():
            total = math.fsum(seconds[place] for place in covered)
            for place in covered:
                share = seconds[place] / total if total > 0 else 1 / len(covered)
                seconds[place] = self.profile[key] * share
        return seconds

    def _check_flops(self, flops: float) -> None:
        if flops and self.profiled_flops and not math.isclose(flops, self.profiled_flops, rel_tol=1e-6):
            raise InputError(
                f"compute.profile: {self.source} was measured with {self.profiled_flops:.4g} forward FLOPs per step "
                f"instead of {flops:.4g}; expected the same model and batch. Measure these with `simdist measure "
                "--profile-only`, or --set compute.profile=null"
            )

    def check_same_passes(self, step: StepOps, known: tuple[ComputeOp, ...]) -> tuple[ComputeOp, ...]:
        """Raise InputError if measured times (``compute.profile``) are used but forward or backward work varies.

        A profile describes one fixed step. For ``known``, pass the previous call's result, or ``()`` at first. Only the
        total FLOPs and memory traffic per pass and FSDP unit are compared, because a pass may be logged in pieces.
        """
        passes = tuple(op for wave in step for op in wave if isinstance(op, ComputeOp) and op.purpose in PASSES)
        is_fixed = self.profile is not None and not self.is_mean_profile
        if is_fixed and passes and known and _sum_work(passes) != _sum_work(known):
            raise InputError(
                f"{self.source}: got times for one fixed step, but steps or workers run different passes "
                f"({_describe_work(known)} in one, {_describe_work(passes)} in another); expected compute.profile: "
                "null, or the same work in every step, without evaluation and without launch.compute: measured"
            )
        return passes or known

    def coding_seconds(self, ops: WaveOps) -> float:
        """Return the total seconds of the given encode or decode operations on a worker with relative speed 1."""
        return math.fsum(self.roofline(op) for op in ops if isinstance(op, ComputeOp))

    def slowness_at_step(self, step: int) -> tuple[float, ...]:
        """Return each worker's slowdown factor in a step (counted from 1), including stragglers."""
        if self.stragglers is None:
            return self.slowness
        return tuple(fixed * extra for fixed, extra in zip(self.slowness, self.stragglers(step), strict=True))


def _is_pass(op: ComputeOp) -> bool:
    return op.operators is not None or op.purpose in PASSES


def check_units(profile: Profile, units: Iterable[str], source: str) -> None:
    """Raise InputError, prefixed with ``source``, if the measured times name an FSDP unit that is not in ``units``."""
    known = sorted(units)
    for purpose, unit in profile:
        if purpose in PASSES and unit is not None and unit not in known:
            if known == [""]:
                raise InputError(
                    f"{source}, {purpose}.{unit}: got a time per unit, but the passes of a launched script have no "
                    f"units; expected one total, as in `{purpose}: 5ms`"
                )
            raise InputError(
                f"{source}, {purpose}.{unit}: got a unit that is not in this model; expected one of "
                f"{', '.join(known)}.{suggest(unit, known)}"
            )


def _sum_work(passes: Iterable[ComputeOp]) -> dict[tuple[str, str], tuple[float, float]]:
    """Return the total (FLOPs, bytes of memory traffic), keyed by ("forward" or "backward", FSDP unit name)."""
    groups: dict[tuple[str, str], list[ComputeOp]] = {}
    for op in passes:
        groups.setdefault((op.purpose, op.tensor), []).append(op)
    return {
        key: (math.fsum(op.flops for op in ops), math.fsum(op.memory_bytes for op in ops))
        for key, ops in groups.items()
    }


def _describe_work(passes: tuple[ComputeOp, ...]) -> str:
    totals = (f"{math.fsum(op.flops for op in passes if op.purpose == name):.0f} {name}" for name in PASSES)
    return f"{' and '.join(totals)} FLOPs"


def _profile_key(op: ComputeOp, profile: Profile) -> tuple[str, str | None] | None:
    """Return the key of the measured time in ``profile`` that covers an operation, or None if there is none."""
    exact = (op.purpose, op.tensor if op.purpose in PASSES else op.method)
    # An unnamed optimizer entry covers everything outside the forward and backward passes.
    fallback = (op.purpose if op.purpose in PASSES else OPTIMIZER, None)
    return exact if exact in profile else fallback if fallback in profile else None
