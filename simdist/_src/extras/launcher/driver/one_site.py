"""The times of a launched script on one site alone, whose ranks take on the batches of the other sites."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, cast

from simdist._src.base.errors import InputError
from simdist._src.clock.communication.descriptors import CollectiveOp, ReceiveOp, SendOp, WaveOps
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.reports.compare.one_site import OneSiteTimes
from simdist._src.runs.batch_split import list_worker_speeds
from simdist._src.runs.measured_step import check_scalable
from simdist._src.runs.one_site import list_sites, measure_site_speed, select_sites
from simdist._src.runs.retime.inputs import read_recording
from simdist._src.runs.retime.repeated_steps import RepeatedSteps
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.storage.repetition import get_repetition
from simdist._src.runs.storage.run_reader import Run
from simdist._src.worker.program.mesh_shape import MeshShape

#: The purposes of transfers that every micro-batch repeats.
_PER_BATCH = ("activations", "redistribute", "param_gather")
#: The purposes of transfers between sites that leave the losses as they are.
_NEUTRAL = ("param_gather", "grad_clip", "ddp_sync", "fsdp_sync", "checkpoint", "objects", "barrier")
#: A collective of at most this many bytes per rank carries metrics or flags.
_MAX_METRIC_BYTES = 64


def simulate_one_site(run: Run, conditions: Conditions) -> OneSiteTimes | None:
    """Return the times on the fastest site at the same global batch, or None without a recording by rank.

    Raises:
        InputError: if the sites are not data parallel, or the script may not fit there.
    """
    log = read_recording(run.path, conditions)
    if not isinstance(log, EventLog):
        return None
    scenario = cast(Scenario, conditions)  # only its mesh, network and devices are read
    speeds = list_worker_speeds(scenario)
    site = max(list_sites(scenario), key=lambda ranks: measure_site_speed(ranks, speeds))
    factor, uneven = divmod(conditions.workers, len(site))
    if uneven or factor == 1:
        raise InputError(f"the batch does not divide among the {len(site)} ranks of one site")
    crossing = list(_iter_crossing(log, conditions.mesh.shape, site))
    _check_data_parallel(crossing, conditions.workers)
    check_scalable(conditions.compute)
    scale = factor * (conditions.compute.scale or 1.0)
    alone = override(conditions, {**select_sites(scenario, [site]), "compute.scale": scale})
    is_sharded = any(op.purpose == "param_gather" for ops in crossing for op in ops)
    # Upper bound: all memory is sharded state, and grows by the factor when fewer ranks hold it.
    needed = (run.summary.get("peak_memory") or {}).get("reserved_bytes", 0) * (factor if is_sharded else 1)
    if needed > (alone.compute.smallest.memory_bytes or needed):
        raise InputError("the script may not fit in the memory of one site")
    steps = RepeatedSteps(_restrict_log(log, conditions.mesh.shape, site, factor), get_repetition(run.summary))
    replayed = steps.replay(alone, traced=False)
    if replayed.count_link_bytes():
        raise InputError("the links within a site are slow links too")
    return OneSiteTimes(len(site), replayed.columns["simulated_seconds"], alone, steps.estimate_ends)


def _iter_crossing(log: EventLog, mesh: MeshShape, site: Sequence[int]) -> Iterator[list[CollectiveOp | SendOp]]:
    """Yield the transfers that leave the site in each distinct step of its ranks, without setup and teardown."""
    inside = set(site)
    for rank in site:
        steps = [tuple(waves) for _, waves in log.iter_steps(rank)]
        for waves in dict.fromkeys(steps[1:-1] or steps[-1:]):
            yield [
                op
                for index in waves
                for op in log.waves[index]
                if isinstance(op, CollectiveOp | SendOp)
                and not inside.issuperset([op.to] if isinstance(op, SendOp) else mesh.list_members(op.axis, rank))
            ]


def _check_data_parallel(steps: Sequence[Sequence[CollectiveOp | SendOp]], workers: int) -> None:
    """Raise InputError unless sites reduce their gradients in every step, and exchange nothing else that trains."""
    for ops in steps:
        others = [op for op in ops if isinstance(op, SendOp) or op.purpose != "grad_reduce"]
        if len(others) == len(ops):
            raise InputError("its sites do not average gradients in every backward pass, as DDP and FSDP do")
        for op in others:
            if op.purpose not in _NEUTRAL and op.payload_bytes > _MAX_METRIC_BYTES * workers:
                raise InputError(f"its sites exchange more than averaged gradients ({op.purpose})")


def _restrict_log(log: EventLog, mesh: MeshShape, site: Sequence[int], factor: int) -> EventLog:
    """Return the log of a site's ranks, numbered from 0, with ``factor`` times the transfers of their passes."""
    numbers = {rank: number for number, rank in enumerate(site)}
    groups: dict[str, int] = {}

    def restrict(wave: WaveOps, rank: int) -> Iterator[Any]:
        for op in wave:
            changes: dict[str, Any] = {}
            if isinstance(op, CollectiveOp):
                members = ",".join(
                    str(numbers[member]) for member in mesh.list_members(op.axis, rank) if member in numbers
                )
                # The suffix keeps groups apart that now have the same ranks.
                changes = {"axis": f"workers[{members}]#{groups.setdefault(op.axis, len(groups) + 1)}", "root": 0}
            elif isinstance(op, SendOp):
                changes = {"to": numbers.get(op.to)}
            elif isinstance(op, ReceiveOp) and op.source is not None:
                changes = {"source": numbers.get(op.source)}
            if isinstance(op, CollectiveOp | SendOp) and op.purpose in _PER_BATCH:
                changes["payload_bytes"] = factor * op.payload_bytes
            if None not in changes.values():
                yield replace(op, **changes)

    restricted = EventLog(len(site))
    for rank, number in numbers.items():
        issued = log.wave_indices[rank]
        indices = {old: restricted.intern_wave(tuple(restrict(log.waves[old], rank))) for old in dict.fromkeys(issued)}
        restricted.wave_indices[number].extend(indices[old] for old in issued)
        restricted.reports[number] = log.reports[rank]
        restricted.ended.add(number)
    return restricted
