"""The dry run of a plan in which all workers issue the same operations, and the phases of a planned step.

One worker then represents them all. Otherwise, see :mod:`simdist._src.extras.planner.per_worker`. A *wave* is a batch
of operations that a worker requests together.
"""

from __future__ import annotations

import traceback
from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor

from simdist._src.base.errors import InputError, ProgramError, SimdistError
from simdist._src.clock.communication.descriptors import StepOps
from simdist._src.clock.timing.compute.roofline import OPTIMIZER, PASSES
from simdist._src.engines.dry_run import make_meta_engine, make_meta_worker, meta_random_mode
from simdist._src.extras.planner.step_patterns import select_step_kind
from simdist._src.extras.planner.step_skipping import StepSkipper
from simdist._src.runs.builders import apply_wire_settings, build_program, build_wiring
from simdist._src.runs.replay.lockstep import LockstepSteps
from simdist._src.runs.replay.recording import OpSpan, RecordedSteps, Replay
from simdist._src.runs.scenario import Scenario
from simdist._src.training.schedules import Job
from simdist._src.training.schedules.schedule import schedules
from simdist._src.worker.program.transfer_labels import BLOCKED_PASSES

#: The phase of each kind of communication that belongs to a pass.
_PHASE_OF_PURPOSE = {**BLOCKED_PASSES, "grad_reduce": PASSES[1]}


@dataclass(frozen=True)
class StepSeconds:
    """The simulated times of one step: the ``steps.parquet`` columns and the duration of each phase.

    Attributes:
        collectives: the number of collectives on each mesh axis. Fused collectives count once.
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
    """The result of a dry run, which does not depend on the network.

    Attributes:
        held: bytes held after the last step, by category, for each worker, or once if all are alike.
        startup: the steps before ``recording``, as consecutive parts with the number of times that each occurs.
    """

    recording: RecordedSteps
    held: Sequence[Mapping[str, float]]
    notes: tuple[str, ...] = ()
    startup: tuple[tuple[RecordedSteps, int], ...] = ()

    @property
    def all_ops(self) -> Sequence[StepOps]:
        """The busiest worker's operations in the start-up and afterwards, all of which need memory."""
        return [*(ops for part, _ in self.startup for ops in part.busiest_ops), *self.recording.busiest_ops]


def estimate_uniform_steps(
    scenario: Scenario, job: Job, shortcuts: bool = True, skipper: StepSkipper | None = None
) -> StepEstimates:
    """Record each step's operations by running one worker, for runs where all workers do the same.

    Args:
        shortcuts: whether equal blocks and micro-batches are executed only once.
        skipper: leaves out steps, which are then recorded without operations.
    """
    wiring = build_wiring(scenario)
    if job.task.tensor_split:
        program = build_program(scenario, job)
    else:
        program = apply_wire_settings(scenario.schedule.program(job), scenario)
    if skipper is not None:
        program = skipper.wrap(program)
    mesh, seed, last = scenario.mesh.shape, scenario.seed, scenario.steps
    ops: list[StepOps] = []
    step_kind = select_step_kind(scenario)
    with (
        translate_meta_errors(scenario),
        meta_random_mode() as watched,
        make_meta_engine(program, mesh, wiring, seed, shortcuts) as engine,
    ):
        structure = _state_structure(engine.states)
        # Step kind -> an earlier step that can be reused: it kept the state's structure and read no tensor values.
        reusable: dict[Hashable, int] = {}
        for step in range(1, last + 1):
            kind = step_kind(step), job.updates_average(step)
            # Always run the first and last two steps, where programs tend to differ, to verify ``Schedule.kind``.
            if kind in reusable and 2 < step < last - 1:
                ops.append(ops[reusable[kind] - 1])
                continue
            watched.read = False
            (outcome,) = engine.steps(step, step)
            if skipper is not None and step in skipper.skipped:
                ops.append(())
                continue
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
        return StepEstimates(LockstepSteps(ops), [program.held(make_meta_worker(mesh, 0, seed), state)])


def list_step_seconds(replayed: Replay) -> list[StepSeconds]:
    """Return the times, phases and bytes of each step of a replay."""
    timelines = replayed.timelines
    phases = {timeline: split_phases(timeline.spans, timeline.end, timeline.start) for timeline in set(timelines)}
    return [
        StepSeconds(
            **{name: column[step] for name, column in replayed.columns.items()},
            phases=phases[timeline],
            collectives=timeline.collectives,
            sent=sent,
        )
        for step, (timeline, sent) in enumerate(zip(timelines, replayed.list_sent(), strict=True))
    ]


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
        if "size calculation overflowed" in str(cause) or "cannot be represented as a SymInt" in str(cause):
            raise InputError(
                f"got workload {scenario.workload.name!r} with a tensor whose size in bytes overflows 64 bits "
                f"({str(cause).rpartition('sizes=')[2]}); expected a smaller model or batch"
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
