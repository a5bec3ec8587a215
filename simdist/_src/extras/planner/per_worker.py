"""The dry run of a plan whose workers issue different operations, such as gossip or a pipeline."""

from __future__ import annotations

from array import array
from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from simdist._src.base.machine.limits import PLANNED_WORKER_PASS_LIMIT
from simdist._src.clock.communication.descriptors import ReceiveOp, SendOp
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.timing.event.types import Op
from simdist._src.engines.event.dry_run import EventDryRun, UnequalMessagesError
from simdist._src.extras.planner.step_patterns import select_step_kind
from simdist._src.extras.planner.step_skipping import StepSkipper
from simdist._src.extras.planner.steps import StepEstimates, translate_meta_errors
from simdist._src.runs.builders import build_script, build_wiring
from simdist._src.runs.replay.events import EventSteps
from simdist._src.runs.scenario import Scenario
from simdist._src.training.schedules import Job
from simdist._src.worker.program.mesh_shape import MeshShape


def estimate_per_worker_steps(
    scenario: Scenario, job: Job, shortcuts: bool = True, skipper: StepSkipper | None = None
) -> StepEstimates:
    """Record the steps of a run whose workers issue different operations, which must not depend on timing.

    Workers share the calls that are the same for all of them, such as the local training step.

    Args:
        shortcuts: whether equal blocks, micro-batches and pipelines are executed only once.
        skipper: leaves out steps, which are then recorded without operations. The caller then limits the run's size.
    """
    if skipper is None:
        PLANNED_WORKER_PASS_LIMIT.check(scenario.workers * scenario.steps * scenario.accumulate, "mesh, steps")
    with translate_meta_errors(scenario):
        found = _run_with_shortcuts(scenario, job, skipper) if shortcuts else None
        log, held = found or _run_workers(scenario, job, skipper, shortcuts=False)
    recording = EventSteps(log)
    means, own = (
        ("bytes and utilization", "phases and FLOPs") if job.stages else ("bytes", "phases, FLOPs and utilization")
    )
    note = (
        f"workers differ: {means} are the mean over workers; {own} are for worker {recording.busiest}, "
        "which computes the most; memory is the maximum over workers, excluding messages in flight"
    )
    return StepEstimates(recording, held, (note,))


def _run_workers(
    scenario: Scenario, job: Job, skipper: StepSkipper | None, shortcuts: bool, workers: Sequence[int] | None = None
) -> tuple[EventLog, list[Mapping[str, float]]]:
    """Return the log of ``workers``, by default of all, and the bytes that each holds."""
    kind = select_step_kind(scenario)

    def step_kind(step: int) -> Hashable:
        return kind(step), job.updates_average(step), job.measures(step)

    script = build_script(scenario, job)
    if skipper is not None:
        script = replace(script, program=skipper.wrap(script.program))
    wiring = build_wiring(scenario)
    dry_run = EventDryRun(script, scenario.mesh.shape, wiring, scenario.seed, step_kind, shortcuts, workers)
    return dry_run.log, list(dry_run.run())


def _run_with_shortcuts(
    scenario: Scenario, job: Job, skipper: StepSkipper | None
) -> tuple[EventLog, list[Mapping[str, float]]] | None:
    """Like :func:`_run_workers`, but return None if the shortcuts turn out not to apply."""
    mesh = scenario.mesh.shape
    with suppress(UnequalMessagesError):
        # Under such a schedule, one worker of a stage represents the others, as it does all workers in lockstep.
        if scenario.schedule.uniform and 1 < mesh.stages < mesh.workers and job.task.scale_costs is None:
            first = mesh.group("stages", 0)
            log, held = _run_workers(scenario, job, skipper, True, first)
            if _is_self_contained(log, first):
                _copy_first_pipeline(log, mesh)
                return log, [held[mesh.place("stages", worker)] for worker in range(mesh.workers)]
        return _run_workers(scenario, job, skipper, shortcuts=True)
    return None


def _is_self_contained(log: EventLog, workers: Sequence[int]) -> bool:
    """Return whether ``workers`` have finished, and exchanged messages only with each other."""
    receivers = {op.to for wave in log.waves for op in wave if isinstance(op, SendOp)}
    return receivers <= log.ended == set(workers)


def _copy_first_pipeline(log: EventLog, mesh: MeshShape) -> None:
    """Give the workers of every other pipeline the log of the first one, with their own peers."""
    first, *others = mesh.list_groups("stages")
    waves = list(log.waves)
    messages = [index for index, wave in enumerate(waves) if any(isinstance(op, SendOp | ReceiveOp) for op in wave)]
    for pipeline in others:
        peers = dict(zip(first, pipeline, strict=True))
        indices = list(range(len(waves)))
        for index in messages:
            indices[index] = log.intern_wave(tuple(_replace_peer(op, peers) for op in waves[index]))
        for model, worker in peers.items():
            log.wave_indices[worker] = array("q", map(indices.__getitem__, log.wave_indices[model]))
            log.reports[worker] = dict(log.reports[model])
            log.ended.add(worker)


def _replace_peer(op: Op, peers: Mapping[int, int]) -> Op:
    if isinstance(op, SendOp):
        return replace(op, to=peers[op.to])
    if isinstance(op, ReceiveOp) and op.source is not None:
        return replace(op, source=peers[op.source])
    return op
