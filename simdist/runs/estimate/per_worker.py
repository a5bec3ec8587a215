"""Step estimates for runs whose workers issue different operations, such as gossip."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable
from typing import TYPE_CHECKING, Any

from simdist.communication.descriptors import CollectiveOp, ComputeOp, StepOps, WaveOps, split_wave_stages
from simdist.communication.ledger import Ledger
from simdist.engines.event.dry_run import EventDryRun
from simdist.engines.event.step_replay import StepReplay
from simdist.machine.limits import PLANNED_WORKER_PASS_LIMIT
from simdist.program.mesh import parse_axis
from simdist.results.io.step_columns import TIME_COLUMNS
from simdist.runs.builders import build_script, build_wiring
from simdist.runs.estimate.steps import (
    OpSpan,
    StepEstimates,
    StepSeconds,
    find_passes,
    split_phases,
    translate_meta_errors,
)
from simdist.runs.event.accounting import StepAccounting
from simdist.runs.timing_builders import build_link_traffic, build_step_simulator, build_timeline
from simdist.timing.event.types import Event

if TYPE_CHECKING:
    from simdist.scenario import Scenario
    from simdist.schedules import Job


class _WorkerAccounting(StepAccounting):
    """An event-loop listener that records transfers and step times, plus one selected worker's operations by step."""

    def follow(self, worker: int) -> None:
        self._followed = worker
        self.waves: dict[int, StepOps] = defaultdict(tuple)
        self.spans: dict[int, list[OpSpan]] = defaultdict(list)
        #: Start time of each of the worker's steps, followed by the end time of the last.
        self.starts = [0.0]

    def on_trace_complete(self, seconds: float) -> None:
        """Keep the events of computations, from which every step's phases are derived."""

    def on_requests(self, worker: int, step: int, ops: WaveOps) -> None:
        super().on_requests(worker, step, ops)
        if worker == self._followed:
            self.waves[step] += split_wave_stages(ops)

    def on_completed(self, event: Event, step: int) -> None:
        super().on_completed(event, step)
        start = self.starts[-1]
        for place in event.places:
            if place.worker == self._followed and isinstance(event.op, CollectiveOp | ComputeOp):
                self.spans[len(self.starts)].append(
                    OpSpan(place.wave, event.op, event.start - start, event.end - start)
                )

    def on_report(self, worker: int, report: tuple[int, dict[str, Any]]) -> None:
        super().on_report(worker, report)
        if worker == self._followed:
            self.starts.append(self.timeline.clock(worker))


def estimate_per_worker_steps(scenario: Scenario, job: Job) -> StepEstimates:
    """Estimate the steps of a run whose workers issue different operations, by running every worker.

    Workers share the calls that are the same for all of them, such as the local training step.
    The operations must not depend on timing.
    """
    mesh, seed, workers = scenario.mesh.shape, scenario.seed, range(scenario.workers)
    PLANNED_WORKER_PASS_LIMIT.check(mesh.workers * scenario.steps * scenario.accumulate, "mesh, steps")
    timeline, pricer = build_timeline(scenario), build_step_simulator(scenario)
    ledger, rows = Ledger(mesh, pricer.plans), list[tuple[int, dict[str, Any]]]()
    accounting = _WorkerAccounting(ledger, timeline, mesh.workers, lambda sent, row: rows.append((sent, row)))

    def step_kind(step: int) -> Hashable:
        return scenario.schedule.kind(step), job.updates_average(step), job.measures(step)

    dry_run = EventDryRun(build_script(scenario, job), mesh, build_wiring(scenario), seed, step_kind)
    with translate_meta_errors(scenario):
        held, recording = dry_run.run(), dry_run.log
    flops = [sum(op.flops for op in wave if isinstance(op, ComputeOp)) for wave in recording.waves]
    busiest = max(workers, key=lambda worker: sum(map(flops.__getitem__, recording.wave_indices[worker])))
    accounting.follow(busiest)
    StepReplay(timeline, accounting, recording).run(complete=True)
    accounting.finish(None)
    accounting.starts += [accounting.starts[-1]] * len(rows)  # the selected worker may have finished before the others
    ops, times = [], []
    for step, (sent, row) in enumerate(rows, 1):
        spans = accounting.spans[step]
        spans.sort(key=lambda span: span.wave)
        fused = {(op.axis, op.op, begin, end) for _, op, begin, end in spans if isinstance(op, CollectiveOp)}
        phases = split_phases(spans, accounting.starts[step] - accounting.starts[step - 1])
        axes = Counter(parse_axis(axis)[0] for axis, *_ in fused)
        times.append(
            StepSeconds(**{name: row[name] for name in TIME_COLUMNS}, phases=phases, collectives=axes, sent=sent)
        )
        ops.append(accounting.waves[step])
    means, own = (
        ("bytes and utilization", "phases and FLOPs") if job.stages else ("bytes", "phases, FLOPs and utilization")
    )
    note = (
        f"workers differ: {means} are the mean over workers; {own} are for worker {busiest}, "
        "which computes the most; memory is the maximum over workers, excluding messages in flight"
    )
    slow_link_bytes = build_link_traffic(scenario, pricer.network).count_per_step(ledger.count_transfers(), len(ops))
    return StepEstimates(
        recording, ops, times, ledger, find_passes(accounting.spans[1]), held, slow_link_bytes, (note,)
    )
