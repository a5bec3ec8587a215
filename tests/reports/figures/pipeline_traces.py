"""Traces of hand-written pipeline programs whose passes take known times."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from simdist._src.clock.communication.descriptors import ComputeOp, ReceiveOp, SendOp, WaveOps
from simdist._src.clock.communication.event_log import EventLog, WorkerTurn
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.engines.event.step_replay import StepReplay
from simdist._src.runs.event.accounting import StepAccounting
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.storage.perfetto import PerfettoTrace
from simdist._src.runs.timing_builders import build_step_simulator, build_timeline

#: Seconds of a forward pass; a backward pass takes twice as long. Each runs two units.
FORWARD = 1e-3
MESSAGE_BYTES = 1000


def build_conditions(stages: int, shards: int = 1, bandwidth: float = 1e18, latency: float = 0.0) -> Conditions:
    return Conditions.model_validate(
        {
            "mesh": {"stages": stages, "shards": shards},
            "network": {"bandwidth": bandwidth, "latency": latency},
            "compute": {"device": "custom", "peak_flops": 1e9, "mfu": 1.0},
        }
    )


def record_pipeline(stages: int, micro_batches: int, order: str, steps: int, shards: int = 1) -> EventLog:
    log = EventLog(stages * shards)
    for worker in range(stages * shards):
        for step in range(1, steps + 1):
            for wave in _list_waves(worker, shards, stages, micro_batches, order, step, steps):
                log.add(worker, WorkerTurn((), wave))
            log.add_reports(worker, [(step, {})])
        log.add(worker, WorkerTurn((), None))
    return log


def write_trace(
    path: Path,
    stages: int,
    micro_batches: int,
    order: str = "1f1b",
    steps: int = 3,
    shards: int = 1,
    bandwidth: float = 1e18,
    latency: float = 0.0,
) -> Path:
    """Simulate equal stages in the order ``gpipe``, ``1f1b`` or ``unflushed``, and write the trace to ``path``."""
    conditions = build_conditions(stages, shards, bandwidth, latency)
    log = record_pipeline(stages, micro_batches, order, steps, shards)
    clock, trace = build_timeline(conditions), PerfettoTrace(conditions.workers)
    ledger = Ledger(conditions.mesh.shape, build_step_simulator(conditions).plans)
    accounting = StepAccounting(ledger, clock, conditions.workers, lambda *_: None)
    StepReplay(clock, accounting, log).run()
    accounting.finish(trace)
    trace.write(path)
    return path


def _list_waves(
    worker: int, shards: int, stages: int, count: int, order: str, step: int, steps: int
) -> Iterator[WaveOps]:
    stage = worker // shards
    in_flight = count if order == "gpipe" else stages - stage

    def run(purpose: str, tag: str, direction: int, seconds: float) -> Iterator[WaveOps]:
        if 0 <= stage - direction < stages:
            yield (ReceiveOp(worker - direction * shards, tag),)
        for unit in ("a", "b")[::direction]:
            yield (ComputeOp(flops=seconds * 1e9 / 2, memory_bytes=0.0, purpose=purpose, tensor=unit, what=purpose),)
        if 0 <= stage + direction < stages:
            yield (
                SendOp(worker + direction * shards, MESSAGE_BYTES, tag, "boundary", "fp32", tag, False, queued=True),
            )

    horizon = count * (steps if order == "unflushed" else step)
    started = (step - 1) * count
    if order == "unflushed" and step > 1:
        started = min(started - 1 + in_flight, horizon)
    for number in range((step - 1) * count, step * count):
        while started < min(number + in_flight, horizon):
            started += 1
            yield from run("forward", "activations", 1, FORWARD)
        yield from run("backward", "activation_grads", -1, 2 * FORWARD)
