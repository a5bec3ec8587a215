"""Timed collectives of several sizes, and the network settings that reproduce them."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from simdist._src.base.settings.units import format_rate, format_time
from simdist._src.clock.communication.algorithms.pipelining import Floats
from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.extras.calibration.nccl_fit import fit_cluster
from simdist._src.extras.calibration.nccl_reader import NcclTable
from simdist._src.extras.calibration.result import Calibration, Comparison, round_significant
from simdist._src.extras.measurement.compute_clock import read_wall_clock, time_host
from simdist._src.extras.measurement.host_time import WarmCost, fit_warm_cost
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.timing_builders import build_step_simulator

#: Sizes grow until a collective takes this many seconds, and this multiple of the smallest one's time.
_LONG_SECONDS = 0.05
_LONG_RATIO = 8
#: The float32 elements per rank of the smallest size, and the bytes from which sizes stop growing.
_MIN_ELEMENTS = 256
_MAX_BYTES = {"cpu": 2**23, "cuda": 2**28}
#: NVLink can hide the NICs from an all-reduce. gloo's all-gather depends on which rank is late, and distorts a fit.
_OPERATIONS = {"nccl": ("all_reduce", "all_gather"), "gloo": ("all_reduce",)}
#: Short collectives are repeated more often, as long as that takes about this many seconds.
_MIN_REPEATS = 5
_MAX_REPEATS = 41
_REPEAT_SECONDS = 0.2
_FIT_ITERATIONS = 12


def time_collectives(device: str, ranks_per_host: int) -> tuple[list[NcclTable], WarmCost]:
    """Time collectives within each host and over all ranks, and the CPUs in the latter. Every rank must call this."""
    hosts = dist.get_world_size() // ranks_per_host
    name = torch.cuda.get_device_name() if device == "cuda" else device
    groups = {hosts: dist.group.WORLD}
    if hosts > 1 and ranks_per_host > 1:
        groups = {1: dist.new_subgroups(ranks_per_host)[0], **groups}
    tables = []
    cpu_seconds = {}
    for servers, group in groups.items():
        for operation in _OPERATIONS[dist.get_backend()]:
            seconds, cpu_seconds[operation] = _time_sizes(operation, group, device)
            tables.append(NcclTable(operation, servers, ranks_per_host, name, seconds))
    return tables, fit_warm_cost(cpu_seconds["all_reduce"], dist.get_world_size())


def _time_sizes(operation: str, group: Any, device: str) -> tuple[dict[int, float], dict[int, float]]:
    """Return the wall seconds and a rank's CPU seconds, by payload in bytes."""
    gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
    seconds: dict[int, float] = {}
    cpu_seconds: dict[int, float] = {}
    repeats = _MIN_REPEATS
    while True:
        own = torch.zeros(_MIN_ELEMENTS * 4 ** len(seconds), device=device)
        whole = own.repeat(group.size())
        ends = []
        busy = []
        # As in training, no barrier separates the calls. The first is a warm-up.
        for _ in range(1 + repeats):
            with time_host() as cpu:
                if operation == "all_reduce":
                    dist.all_reduce(whole, group=group)
                else:
                    gather(whole, own, group=group)
            ends.append(read_wall_clock(device))
            busy += cpu
        durations = torch.tensor([np.diff(ends).tolist(), busy[1:]], device=device)
        dist.all_reduce(durations)
        latest, cpu_seconds[whole.nbytes] = (statistics.median(x) / dist.get_world_size() for x in durations.tolist())
        seconds[whole.nbytes] = latest
        is_long = len(seconds) > 2 and latest > max(_LONG_SECONDS, _LONG_RATIO * min(seconds.values()))
        if is_long or whole.nbytes >= _MAX_BYTES[device]:
            return seconds, cpu_seconds
        repeats = int(np.clip(_REPEAT_SECONDS / (4 * latest), _MIN_REPEATS, _MAX_REPEATS))


def fit_network(tables: Sequence[NcclTable], backend: str) -> Calibration:
    """Fit the links within a host, and then those between hosts, under the backend's collective algorithms."""
    if backend == "nccl":
        return fit_cluster(tables, {})
    settings: dict[str, Any] = {"network.topology": "star", "network.collectives": "gloo"}
    hosts = max(table.servers for table in tables)
    if within := [table for table in tables if table.servers < hosts]:
        settings |= {"network.topology": "two-level", "network.island_size": within[0].gpus}
        settings |= _fit_link(within, settings, "network.island_")
    settings |= _fit_link([table for table in tables if table.servers == hosts], settings, "network.")
    comparisons = (
        Comparison(f"{table.operation} on {table.servers} x {table.gpus} ranks", "s", measured, float(predicted), size)
        for table in tables
        for (size, measured), predicted in zip(table.seconds.items(), simulate_sizes(table, settings), strict=True)
    )
    return Calibration(settings, tuple(comparisons))


def simulate_sizes(table: NcclTable, settings: Mapping[str, Any]) -> Floats:
    """Return the simulated seconds of each size of a table."""
    simulator = build_step_simulator(override(Conditions(), {**settings, "mesh.shards": table.servers * table.gpus}))
    ops = (CollectiveOp(table.operation, "shards", "optimizer", "", "fp32", size) for size in table.seconds)
    return np.array([simulator.simulate(((op,),)).duration for op in ops])


def _fit_link(tables: Sequence[NcclTable], settings: Mapping[str, Any], prefix: str) -> dict[str, str]:
    """Fit the logarithms of a bandwidth and a latency to those of the times, by Gauss-Newton steps."""
    measured = np.array([seconds for table in tables for seconds in table.seconds.values()])
    sizes = np.array([size for table in tables for size in table.seconds])
    keys = (f"{prefix}bandwidth", f"{prefix}latency")

    def compute_residuals(point: Floats) -> Floats:
        link = dict(zip(keys, np.exp(point).tolist(), strict=True))
        predicted = np.concatenate([simulate_sizes(table, {**settings, **link}) for table in tables])
        # Long collectives count more: they make up a step, and a burst or a late wake-up distorts them least.
        residuals: Floats = np.log(predicted / measured) * np.sqrt(measured)
        return residuals

    point = np.log([8 * (sizes / measured).max(), measured.min() / (4 * tables[0].servers * tables[0].gpus)])
    tried = {}
    for _ in range(_FIT_ITERATIONS):
        residuals = compute_residuals(point)
        tried[float(residuals @ residuals)] = point
        slopes = np.stack([(compute_residuals(point + 0.01 * axis) - residuals) / 0.01 for axis in np.eye(2)], 1)
        change = np.linalg.lstsq(slopes, residuals, rcond=1e-3)[0]
        if np.abs(change).max() < 1e-4:
            break
        point = point - change.clip(-1, 1)
    bandwidth, latency = map(round_significant, np.exp(tried[min(tried)]))
    return {keys[0]: format_rate(bandwidth), keys[1]: format_time(latency)}
