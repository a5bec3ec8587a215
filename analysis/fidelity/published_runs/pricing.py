"""Predict published runs with ``simdist plan`` and two baseline predictors.

Each run is planned once, then retimed for other MFU values and without overlap.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from analysis.fidelity.published_runs.ranges import Step
from analysis.fidelity.published_runs.rows import Run, Table
from simdist._src.clock.timing.lockstep_clock import LockstepClock, StepTimes
from simdist._src.extras.planner.core import RunEstimate, SimulatorCache, plan
from simdist._src.runs.measured_step import calibrate
from simdist._src.runs.scenario.loading import override
from simdist._src.runs.timing_builders import build_step_simulator

GIB = 2**30
#: Iterations of the MFU fit. Few are needed, because step time is almost inversely proportional to MFU.
TRIES = 4
#: The predictors: the plan itself, the plan without overlap, and a baseline that ignores communication.
GUESSES = ("simdist", "nothing hidden", "free network")
CHANGES: Mapping[str, Mapping[str, Any]] = {GUESSES[0]: {}, GUESSES[1]: {"overlap.policy": "none"}}


class Outcome(NamedTuple):
    """The relative error of a planned step time, and whether its range contains the published one."""

    error: float
    in_range: bool


class Priced(NamedTuple):
    """The published and predicted step time of one run.

    Attributes:
        seconds: published step time.
        guessed: predicted seconds for each of ``GUESSES``.
        work: tokens per GPU.
        step: the published time with the parts of the planned step.
        default: the outcome with the default compute settings.
        scaled: the outcome if the table's first run is given as the measured step.
        overlap: the run's overlap policy.
        fitted: whether this run calibrates the MFU and is therefore excluded from the errors.
        alike: whether it has the same micro-batch FLOPs and optimizer as the calibration run.
        memory: GiB as published, and as planned with a fused loss and with an unfused one.
    """

    run: str
    seconds: float
    guessed: Mapping[str, float]
    work: float
    step: Step
    default: Outcome
    scaled: Outcome
    overlap: str
    fitted: bool
    alike: bool
    memory: tuple[float, float, float] | None

    def error(self, guess: str) -> float:
        """Return the signed relative error, which is positive if the predicted time is too long."""
        return self.guessed[guess] / self.seconds - 1


def price(table: Table) -> list[Priced]:
    """Predict the runs of a table, calibrating ``compute.mfu`` on the first run separately for each predictor."""
    found, mfu, rate, first = list[Priced](), dict[str, float](), 0.0, None
    cache = SimulatorCache()
    scale = 1.0
    for run in table.runs:
        if run.not_priced is not None:
            continue
        planned = plan(run.scenario(), cache)
        work = planned.samples * planned.scenario.accumulate
        seconds, flops = published_seconds(table, run, work), passes(planned)
        if first is None:
            first, rate = planned, flops / seconds
            mfu = {guess: fit(planned, seconds, changes) for guess, changes in CHANGES.items()}
            scale = fit_scale(planned, seconds)
        times = {guess: timed(planned, {**changes, "compute.mfu": mfu[guess]}) for guess, changes in CHANGES.items()}
        label = table.repository, f"{table.title}: {run.run}", seconds
        found.append(
            Priced(
                run.run,
                seconds,
                {**{guess: one.simulated_seconds for guess, one in times.items()}, GUESSES[2]: flops / rate},
                work,
                Step(*label, *split(times[GUESSES[0]])),
                judge(planned, seconds),
                judge(plan(override(planned.scenario, {"compute.scale": scale}), cache), seconds),
                planned.scenario.overlap.policy,
                planned is first,
                micro_batch(planned) == micro_batch(first),
                memory(run, planned, cache),
            )
        )
    return found


def judge(planned: RunEstimate, seconds: float) -> Outcome:
    """Compare a plan with the published seconds of its step."""
    low, high = planned.step_range
    return Outcome(planned.step_seconds / seconds - 1, low <= seconds <= high)


def fit_scale(planned: RunEstimate, seconds: float) -> float:
    """Return the ``compute.scale`` at which a planned step takes the given time."""
    return calibrate(lambda scale: timed(planned, {"compute.scale": scale}).simulated_seconds, seconds, "").scale


def split(times: StepTimes) -> tuple[float, float, float, float]:
    """Return the seconds of a step, and of its compute, exposed communication and hidden communication."""
    return times.simulated_seconds, times.compute_seconds, times.exposed_comm_seconds, times.hidden_comm_seconds


def timed(planned: RunEstimate, changes: Mapping[str, Any]) -> StepTimes:
    """Retime a planned step with different timing settings."""
    return LockstepClock(build_step_simulator(override(planned.scenario, changes))).advance(planned.ops[0])


def fit(planned: RunEstimate, seconds: float, changes: Mapping[str, Any]) -> float:
    """Return the MFU at which a planned step takes the given time."""
    mfu = planned.scenario.compute.mfu
    for _ in range(TRIES):
        times = timed(planned, {**changes, "compute.mfu": mfu})
        if math.isclose(times.simulated_seconds, seconds, rel_tol=1e-4):
            break
        mfu *= times.compute_seconds / (seconds - times.exposed_comm_seconds)
    return mfu


def passes(planned: RunEstimate) -> float:
    """Return the forward and backward FLOPs per GPU and step."""
    return planned.flops["forward"] + planned.flops["backward"]


def micro_batch(planned: RunEstimate) -> tuple[float, str]:
    """Return the FLOPs of one micro-batch, and the optimizer."""
    return round(passes(planned) / planned.scenario.accumulate), planned.scenario.optimizer.name


def published_seconds(table: Table, run: Run, work: float) -> float:
    """Convert a published result to seconds per step, given the tokens per GPU."""
    ((unit, value),) = run.published.items()
    if unit == "tokens":
        return work / value
    if unit == "tflops":
        assert table.counted is not None
        return table.counted / (value * 1e12)
    return value / 1e3 if unit == "milliseconds" else value


def memory(run: Run, planned: RunEstimate, cache: SimulatorCache) -> tuple[float, float, float] | None:
    """Return the GiB per GPU as published, and as planned with a fused and an unfused loss; None if not published."""
    published = run.memory or run.reserved
    if published is None:
        return None
    plans = (plan(override(planned.scenario, {"compute.software": name}), cache) for name in ("fused", "eager"))
    fused, unfused = (one.memory.in_use() if run.memory else one.memory.reserved() for one in plans)
    return published, fused / GIB, unfused / GIB


def order(priced: Sequence[Priced], guess: str) -> Iterator[bool]:
    """Yield, for each pair of runs, whether a predictor orders them correctly by time per token."""
    for one, other in itertools.combinations(priced, 2):
        truth = other.seconds / other.work - one.seconds / one.work
        guessed = other.guessed[guess] / other.work - one.guessed[guess] / one.work
        yield truth * guessed > 0 and not math.isclose(guessed + 1, 1, abs_tol=1e-12)
