"""Per-step bytes on the slow links (those whose rate is ``network.bandwidth``), recomputed from ``program.json``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from simdist._src.base.files.import_trust import block_scenario_imports
from simdist._src.base.machine.limits import WORKER_LIMIT
from simdist._src.clock.communication.algorithms import collectives_named
from simdist._src.clock.communication.descriptors import CollectiveOp, SendOp, split_wave_stages
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.communication.ledger import Ledger, LedgerEntry
from simdist._src.clock.network.topology import topologies
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.event.types import DIAGNOSTIC
from simdist._src.clock.timing.link_traffic import LinkTraffic
from simdist._src.clock.timing.overlap import overlaps
from simdist._src.clock.timing.step_time import StepSimulator
from simdist._src.runs.storage.operation_log import ProgramFile, read_program
from simdist._src.runs.storage.repetition import Repetition
from simdist._src.runs.storage.schemas import Column, read_table
from simdist._src.worker.program import MeshShape


def recover_slow_link_bytes(
    folder: Path, scenario: Mapping[str, Any], steps: int, repetition: Repetition | None = None
) -> Column | None:
    """Return the bytes that all workers sent in each step over links whose rate is ``network.bandwidth``.

    The result has shape [steps]. It is None if the network has no such links or cannot be rebuilt without importing
    user code, or if the recorded operations are missing, span several meshes or do not reproduce ``ledger.parquet``.

    Args:
        folder: a run folder, or one of its ``simdist retime`` results.
        scenario: the saved settings, including any that ``simdist retime`` changed.
        repetition: how the recorded steps repeat, if they are fewer than ``steps``.
    """
    try:
        with block_scenario_imports():
            return _recover(folder, scenario, steps, repetition or Repetition())
    except ValueError, LookupError, TypeError, ArithmeticError:  # the rest of the run can still be reported
        return None


def _recover(folder: Path, scenario: Mapping[str, Any], steps: int, repetition: Repetition) -> Column | None:
    recording = read_program((folder.parents[1] if (folder / "network.yaml").is_file() else folder) / "program.json")
    if isinstance(recording, ProgramFile) and recording.mesh_changes:
        return None
    saved = scenario["mesh"]
    shape = saved["replicas"], saved["shards"], saved.get("stages", 1), saved.get("tensor", 1), saved.get("experts", 1)
    mesh = MeshShape(*shape)
    WORKER_LIMIT.check(mesh.workers, "mesh")
    topology = topologies.get(scenario["network"]["topology"]).model_validate(scenario["network"])
    network = topology.network(mesh.workers)
    # Overlap determines which collectives are fused, and so which algorithm is selected. Compute speed is irrelevant.
    section = scenario.get("overlap") or {"policy": "none"}
    overlap = overlaps.get(section["policy"]).model_validate(section)
    compute = ComputeModel(1.0, (1.0,) * mesh.workers)
    simulator = StepSimulator(network, shape, collectives_named(topology.collectives), compute, overlap)
    ledger, traffic = Ledger(mesh, simulator.plans), LinkTraffic(topology, network, shape)
    if not traffic.has_links:
        return None
    if isinstance(recording, ProgramFile):
        entries = _list_step_entries(recording, ledger)
    else:
        entries = _list_worker_entries(recording, ledger, simulator.planner)
    slow, sent = np.zeros(steps - repetition.added_steps), Counter[str]()
    for step, entry in entries:
        if step <= len(slow):
            slow[step - 1] += traffic.count(entry)
            sent[entry.plan] += entry.sent_bytes_total * repetition.count_occurrences(step)
    table = read_table(folder / "ledger.parquet", ["plan", "sent_bytes_total"])
    stored = table.group_by("plan").aggregate([("sent_bytes_total", "sum")]).to_pylist()
    matches = sent == Counter({row["plan"]: row["sent_bytes_total_sum"] for row in stored})
    return repetition.expand(slow) if matches else None


def _list_step_entries(program: ProgramFile, ledger: Ledger) -> Iterator[tuple[int, LedgerEntry]]:
    for step, ops in enumerate(program.ops(), 1):
        yield from ((step, entry) for entry in ledger.list_entries(ops))


def _list_worker_entries(
    transcript: EventLog, ledger: Ledger, planner: AlgorithmSelector
) -> Iterator[tuple[int, LedgerEntry]]:
    """Yield (step, ledger entry) for each transfer; the step is the sender's, or a collective's first rank's."""
    for worker, waves in enumerate(transcript.wave_indices):
        step = 1
        for turn, wave in enumerate(waves):
            if ended := transcript.reports[worker].get(turn):
                step = ended[-1][0] + 1
            for op in (op for phase in split_wave_stages(transcript.waves[wave]) for op in phase):
                if isinstance(op, SendOp):
                    yield step, ledger.make_send_entry(op, worker)
                elif isinstance(op, CollectiveOp) and op.purpose != DIAGNOSTIC:
                    group = planner.groups.group_of(op.axis, worker)
                    if worker == group[0]:
                        plans = planner.select_plans(op.axis, op.op, op.payload_bytes, op.root)
                        plan = plans[planner.groups.by_axis[op.axis].index(group)]
                        yield step, ledger.make_collective_entry(op, [plan], group)
