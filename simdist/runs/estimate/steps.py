"""Step estimates from running worker programs on meta tensors against the simulated clock.

If all workers issue the same operations (a *uniform* schedule), one worker represents them all. Otherwise, see
:mod:`simdist.runs.estimate.per_worker`. A *wave* is a batch of operations that a worker requests together.
"""

from __future__ import annotations

import traceback
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from torch import Tensor

from simdist.communication.descriptors import StepOps
from simdist.communication.ledger import Ledger
from simdist.engines.dry_run import make_meta_engine, make_meta_worker, meta_random_mode
from simdist.engines.variable_length import support_variable_length
from simdist.errors import InputError, ProgramError, SimdistError
from simdist.program.transfer_labels import TENSOR_BACKWARD, TENSOR_FORWARD
from simdist.results.io.operation_log import ProgramFile, Recording
from simdist.results.io.step_columns import TIME_COLUMNS
from simdist.runs.builders import build_program, build_wiring
from simdist.runs.timing_builders import build_link_traffic, build_step_simulator
from simdist.schedules.schedule import schedules
from simdist.timing.compute.roofline import OPTIMIZER, PASSES
from simdist.timing.event.types import Op
from simdist.timing.lockstep_clock import LockstepClock, collective_times

if TYPE_CHECKING:
    from simdist.program.meta_shape_cache import MetaShapeCache
    from simdist.scenario import Scenario
    from simdist.schedules import Job
    from simdist.timing.step_time import StepSimulator, StepTiming

#: The phase of each kind of communication that belongs to a pass.
_PHASE_OF_PURPOSE = {TENSOR_FORWARD: PASSES[0], TENSOR_BACKWARD: PASSES[1], "grad_reduce": PASSES[1]}


class OpSpan(NamedTuple):
    """The start and end of one operation, in seconds from the start of its step."""

    wave: int
    op: Op
    begin: float
    end: float


@dataclass(frozen=True)
class StepSeconds:
    """The simulated times of one step: the ``steps.parquet`` columns and the duration of each phase.

    Attributes:
        collectives: the number of sequential collectives on each mesh axis. Fused collectives count once.
        sent: bytes sent by all workers.
    """

    simulated_seconds: float
    compute_seconds: float
    exposed_comm_seconds: float
    hidden_comm_seconds: float
    phases: Mapping[str, float]
    collectives: Mapping[str, int]
    sent: int


class StepEstimates(NamedTuple):
    """The per-step results from which :class:`simdist.runs.estimate.core.RunEstimate` is built.

    Attributes:
        held: bytes held after the last step, by category, for each worker or for one that stands for all.
    """

    recording: Recording
    ops: Sequence[StepOps]
    times: Sequence[StepSeconds]
    ledger: Ledger
    passes: Sequence[tuple[float, float]]
    held: Sequence[Mapping[str, float]]
    bottleneck_bytes_per_step: float | None
    notes: tuple[str, ...] = ()


def estimate_uniform_steps(
    scenario: Scenario, job: Job, simulator: StepSimulator | None = None, shapes: MetaShapeCache | None = None
) -> StepEstimates:
    """Estimate each step's bytes and time by running one worker, for runs where all workers do the same.

    Args:
        simulator: the scenario's step-time model, if it has already been built.
        shapes: the shape computations of earlier dry runs.
    """
    pricer = simulator or build_step_simulator(scenario)
    ops, held = _record_steps(scenario, job, shapes)
    # Keep only the chosen algorithms, so that the ledger does not keep the step-time model's large caches alive.
    algorithms = {step_ops: pricer.plans(step_ops) for step_ops in {id(one): one for one in ops}.values()}
    ledger, clock, times = Ledger(scenario.mesh.shape, algorithms.__getitem__), LockstepClock(pricer), []
    recording, passes = ProgramFile(), list[tuple[float, float]]()
    timing: StepTiming | None = None
    for step, step_ops in enumerate(ops, 1):
        step_times = clock.advance(step_ops)
        if step_times.timing is not timing:  # consecutive steps usually share their timing
            # The slowest worker's phases start when it has finished the previous step.
            timing, lag = step_times.timing, max(timing.lag_after) if timing else 0.0
            spans = [
                OpSpan(w, op, *timing.waves[w][item]) for w, wave in enumerate(step_ops) for item, op in enumerate(wave)
            ]
            axes = Counter(
                task.collective.axis for task in timing.graph.tasks if task.collective and not task.is_diagnostic
            )
            phases, passes = split_phases(spans, timing.duration, lag), passes or find_passes(spans)
        seconds = {name: getattr(step_times, name) for name in TIME_COLUMNS}
        times.append(StepSeconds(**seconds, phases=phases, collectives=axes, sent=ledger.step_bytes(step_ops)))
        ledger.add_step(step, step_ops, collective_times(step_ops, step_times))
        recording.add(step_ops)
    slow_link_bytes = build_link_traffic(scenario, pricer.network).count_per_step(ledger.count_transfers(), len(ops))
    return StepEstimates(recording, ops, times, ledger, passes, [held], slow_link_bytes)


def simulate_uniform_seconds(scenario: Scenario, job: Job, simulator: StepSimulator, shapes: MetaShapeCache) -> float:
    """Return the simulated duration of all steps, as in :func:`estimate_uniform_steps`, without counting bytes."""
    clock, (ops, _) = LockstepClock(simulator), _record_steps(scenario, job, shapes)
    return [clock.advance(step_ops).simulated_seconds for step_ops in ops][-1]


def _record_steps(
    scenario: Scenario, job: Job, shapes: MetaShapeCache | None = None
) -> tuple[list[StepOps], dict[str, float]]:
    """Return the operation descriptors of each step, and the bytes that a worker holds after the last step."""
    wiring = build_wiring(scenario)
    if job.task.tensor_split:
        program = build_program(scenario, job)
    else:
        program = support_variable_length(scenario.schedule.program(job), wiring)
    mesh, seed, last = scenario.mesh.shape, scenario.seed, scenario.steps
    ops: list[StepOps] = []
    with (
        translate_meta_errors(scenario),
        meta_random_mode(shapes) as watched,
        make_meta_engine(program, mesh, wiring, seed) as engine,
    ):
        structure = _state_structure(engine.states)
        # Step kind -> an earlier step that can be reused: it kept the state's structure and read no tensor values.
        reusable: dict[Hashable, int] = {}
        for step in range(1, last + 1):
            kind = scenario.schedule.kind(step), job.updates_average(step)
            # Always run the first and last two steps, where programs tend to differ, to verify ``Schedule.kind``.
            if kind in reusable and 2 < step < last - 1:
                ops.append(ops[reusable[kind] - 1])
                continue
            watched.read = False
            (outcome,) = engine.steps(step, step)
            if kind in reusable and not watched.read and outcome.ops != ops[reusable[kind] - 1]:
                raise InputError(
                    f"schedule {scenario.schedule.name!r}: got kind() {kind[0]!r} for steps {reusable[kind]} and "
                    f"{step}, which request different operations; expected equal kinds only for steps with identical "
                    "requests: fix kind(), or remove it"
                )
            # Identical steps share one descriptor object, so that it is processed only once.
            ops.append(next((known for known in ops[-1:] if known == outcome.ops), outcome.ops))
            before, structure = structure, _state_structure(engine.states)
            if structure != before:
                reusable.clear()
            elif not watched.read:
                reusable[kind] = step
        (state,) = engine.states
        return ops, program.held(make_meta_worker(mesh, 0, seed), state)


def _state_structure(state: Any) -> Hashable:
    """Return a hashable summary of ``state`` in which each tensor is replaced by its shape and dtype."""
    if isinstance(state, Tensor):
        return state.shape, state.dtype
    if isinstance(state, Mapping):
        return tuple((key, _state_structure(value)) for key, value in state.items())
    return tuple(map(_state_structure, state)) if isinstance(state, (tuple, list)) else state


def find_passes(spans: Sequence[OpSpan]) -> list[tuple[float, float]]:
    """Return the start and end of each forward and backward pass, in seconds from the start of the step."""
    waves: dict[int, list[OpSpan]] = defaultdict(list)
    for span in spans:
        if getattr(span.op, "purpose", "") in PASSES:
            waves[span.wave].append(span)
    return [(min(span.begin for span in wave), max(span.end for span in wave)) for wave in waves.values()]


def split_phases(spans: Sequence[OpSpan], duration: float, start: float = 0.0) -> dict[str, float]:
    """Split a step's duration into forward, backward (with gradient reduction) and optimizer phases.

    Phases are summed over micro-batches, and the first begins at ``start``.
    """
    seconds, current, end = dict.fromkeys((*PASSES, OPTIMIZER), 0.0), PASSES[0], start
    for span in spans:
        purpose = getattr(span.op, "purpose", "")
        phase = _PHASE_OF_PURPOSE.get(purpose, purpose)
        if phase not in PASSES:
            continue
        if phase != current:
            seconds[current] += end - start
            current, start = phase, end
        end = max(end, span.end)
    seconds[current] += end - start
    seconds[OPTIMIZER] = duration - end
    return seconds


@contextmanager
def translate_meta_errors(scenario: Scenario) -> Iterator[None]:
    """Convert errors from running on meta tensors, such as reading their values, into user-facing errors."""
    try:
        yield
    except InputError:
        raise
    except Exception as error:  # PyTorch raises several types, and user code may wrap them
        cause = error.__cause__ if isinstance(error, SimdistError) and error.__cause__ is not None else error
        if "size calculation overflowed" in str(cause):
            raise InputError(
                f"got workload {scenario.workload.name!r} with a tensor whose size in bytes overflows 64 bits "
                f"({str(cause).partition('sizes=')[2]}); expected a smaller model or batch"
            ) from error
        if "meta" not in str(cause):
            if isinstance(error, SimdistError):
                raise
            raise ProgramError(
                f"{type(error).__name__}: {error}; `simdist --debug plan ...` shows the traceback"
            ) from error
        frames = traceback.extract_tb(cause.__traceback__)
        ours = [frame for frame in frames if "site-packages" not in frame.filename] or frames
        where = f"{Path(ours[-1].filename).name}, line {ours[-1].lineno}"
        compressors = [x.name for x in (scenario.compression.replicas, scenario.compression.shards) if x is not None]
        methods = [scenario.optimizer.name, *compressors, scenario.workload.name]
        methods += [] if scenario.schedule.name in schedules.names() else [scenario.schedule.name]
        reason = str(cause).strip().partition("\n")[0]
        raise InputError(
            f"got {', '.join(map(repr, methods))}, one of which reads tensor values ({where}: {reason}), but `simdist "
            "plan` only has shapes; expected methods whose messages and steps do not depend on values, or run a "
            "small model instead"
        ) from error
