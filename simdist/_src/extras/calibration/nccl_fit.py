"""Bandwidths and latencies of a GPU cluster, fitted to nccl-tests tables.

All sizes count equally, and the fitted values include software overhead. If the tests forced an algorithm, the settings
must name it too, as in ``nccl(algorithm=ring)``.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.base.settings.units import format_rate, format_time, parse_rate, parse_time
from simdist._src.clock.communication.algorithms import Nccl, collectives_named
from simdist._src.clock.communication.algorithms.nccl_model import Gpu
from simdist._src.clock.communication.algorithms.pipelining import Floats
from simdist._src.clock.timing.compute.settings import ComputeSettings
from simdist._src.extras.calibration.nccl_model import LinkKeys, TableModel, simulate_table
from simdist._src.extras.calibration.nccl_reader import NcclTable
from simdist._src.extras.calibration.result import Calibration, Comparison, build_topology, round_significant
from simdist._src.runs.scenario.timing_config import get_server_rate

#: The preset with the same links, by a pattern of the name that nccl-tests prints. The first match counts.
_PRESETS = {
    r"RTX.?50|RTX PRO|H[128]00.*PCIe": "rtx5090",
    r"RTX|PCI[Ee]|\b(L4|L40S?|L20|A10G?|A40|T4)\b": "rtx4090",
    r"V100": "v100",
    r"A[18]00\b": "a100",
    r"H[128]00\b|H20\b": "h100",
    r"B[123]00\b": "b200",
    r"MI3\d\dX": "mi300x",
}
#: The usual bit/s of a NIC, where that is not 400 Gbit/s.
_NIC_RATES = {"pcie": 100e9, "v100": 100e9, "a100": 200e9}
_SERVER_KEYS = LinkKeys("network.server_bandwidth", "network.server_latency")
#: The keys of the links between servers, for each topology that has multi-GPU servers.
_NIC_KEYS = {
    "rail-optimised": LinkKeys("network.bandwidth", "network.latency"),
    "sites": LinkKeys("network.site_bandwidth", "network.site_latency"),
}
#: Latencies in seconds that NCCL's own constants already cover. They are the lower limits of the search.
_MIN_SERVER_LATENCY, _MIN_NIC_LATENCY = 0.3e-6, 1e-6
#: A search covers bandwidths up to this multiple of the best measured algorithm bandwidth, and down to its inverse.
_BANDWIDTH_RANGE = 32
#: Losses closer than this count as equal, and the smaller bandwidth or latency wins.
_TIE = 1e-4
#: A bandwidth is only a lower bound if doubling it shortens no table's largest size by this fraction.
_MIN_EFFECT = 0.05
#: Latency is not measured directly without a size up to this.
_SMALL_BYTES = 2**20

_Model = Callable[[float], Callable[[float], Floats]]


class _Fit(NamedTuple):
    loss: float
    bandwidth: float
    latency: float


def fit_cluster(tables: Sequence[NcclTable], known: Mapping[str, Any]) -> Calibration:
    """Fit NVLink to the tables of one server, and then the NICs to the tables of several.

    Args:
        known: dotted keys that are kept instead of being fitted or inferred.

    Raises:
        InputError: if the tables are from different GPUs, or ``known`` selects a model that cannot be fitted.
    """
    notes: list[str] = []
    settings = _describe_servers(tables, known, notes)
    nic_keys = _NIC_KEYS[settings["network.topology"]]
    at_sites = nic_keys == _NIC_KEYS["sites"]
    within, between = ([table for table in tables if (table.servers > 1) == many] for many in (False, True))
    if within:
        settings |= _fit_links(within, settings, known, _SERVER_KEYS, _MIN_SERVER_LATENCY, notes)
    elif settings["network.server_size"] > 1 and _SERVER_KEYS.bandwidth not in known:
        notes.append("the links within a server are assumed to be the GPU's own; add a run on one server to fit them")
    # At a site, a NIC with less latency than NVLink would attract the traffic within a server.
    least = max(_MIN_NIC_LATENCY, 1.01 * parse_time(settings.get(_SERVER_KEYS.latency, 0)) if at_sites else 0)
    if between:
        settings |= _fit_links(between, settings, known, nic_keys, least, notes)
        if settings["network.server_size"] > 1 and "network.cards" not in known and not at_sites:
            notes.append("each GPU is assumed to have its own NIC; if not, calibrate with --set network.cards=N")
    elif at_sites:
        settings.setdefault(nic_keys.latency, format_time(least))
    comparisons = [
        Comparison(str(table), "s", measured, float(predicted), size)
        for table in tables
        for (size, measured), predicted in zip(table.seconds.items(), simulate_table(table, settings), strict=True)
    ]
    return Calibration(settings, tuple(comparisons), tuple(notes))


def _describe_servers(tables: Sequence[NcclTable], known: Mapping[str, Any], notes: list[str]) -> dict[str, Any]:
    """Return the settings that follow from the tables' lists of GPUs, together with the known ones."""
    device, *others = dict.fromkeys(table.device for table in tables)
    if others:
        raise InputError(f"got nccl-tests runs on {device!r} and on {others[0]!r}; expected runs on one cluster")
    if _find_preset(device) is None and "network.collectives" not in known:
        notes.append(f"simdist has no NCCL constants for {device!r} and uses those of an H100")
    gpu, server_rate = _describe_gpu(device)
    settings = {
        "network.topology": "rail-optimised",
        "network.collectives": f"nccl(gpu={gpu})",
        "network.server_size": max(table.gpus for table in tables),
        _SERVER_KEYS.bandwidth: format_rate(round_significant(server_rate)),
        **known,
    }
    if settings["network.topology"] not in _NIC_KEYS:
        raise InputError(
            f"network.topology: got {settings['network.topology']!r} with nccl-tests output; expected "
            f"{' or '.join(_NIC_KEYS)}"
        )
    if not isinstance(collectives_named(build_topology(settings).collectives), Nccl):
        raise InputError(
            f"network.collectives: got {settings['network.collectives']!r} with nccl-tests output; expected nccl(...)"
        )
    return settings


def _find_preset(device: str) -> str | None:
    return next((preset for pattern, preset in _PRESETS.items() if re.search(pattern, device)), None)


def _describe_gpu(device: str) -> tuple[Gpu, float]:
    """Return the kind of server of a GPU that nccl-tests names, and the bit/s of its links there."""
    compute = ComputeSettings(device=_find_preset(device) or "h100")
    return compute.nccl_gpu, get_server_rate(compute)


def _fit_links(
    tables: Sequence[NcclTable],
    settings: Mapping[str, Any],
    known: Mapping[str, Any],
    keys: LinkKeys,
    least: float,
    notes: list[str],
) -> dict[str, str]:
    """Fit the bandwidth and latency of one kind of link, with a latency of at least ``least`` seconds."""
    measured = np.array([seconds for table in tables for seconds in table.seconds.values()])
    sizes = np.array([size for table in tables for size in table.seconds])
    best_rate = float((8 * sizes / measured).max())
    bandwidths = best_rate / _BANDWIDTH_RANGE, best_rate * _BANDWIDTH_RANGE
    latencies = least, max(least, float(measured.min()))
    if keys.bandwidth in known:
        bandwidths = (parse_rate(known[keys.bandwidth]),) * 2
    if keys.latency in known:
        latencies = (parse_time(known[keys.latency]),) * 2
    models = [TableModel(table, settings, keys) for table in tables]

    def predict(bandwidth: float) -> Callable[[float], Floats]:
        parts = [model.at_bandwidth(bandwidth) for model in models]
        return lambda latency: np.concatenate([part(latency) for part in parts])

    fit = _search(predict, measured, bandwidths, latencies)
    largest = np.cumsum([len(table.seconds) for table in tables]) - 1
    now, doubled = (predict(factor * fit.bandwidth)(fit.latency)[largest] for factor in (1, 2))
    if keys.bandwidth not in known and (doubled > (1 - _MIN_EFFECT) * now).all():
        # For example, an all-reduce on two H100 servers is limited by NVLink, whereas an all-gather is not.
        gpu, server_rate = _describe_gpu(tables[0].device)
        usual = max(fit.bandwidth, server_rate if keys == _SERVER_KEYS else _NIC_RATES.get(gpu, 400e9))
        notes.append(
            f"{keys.bandwidth} hardly affects these runs: it is at least about "
            f"{format_rate(round_significant(fit.bandwidth))}, and {format_rate(round_significant(usual))} is assumed. "
            "To measure it, add all_gather_perf with sizes up to 1 GiB"
        )
        fit = _search(predict, measured, (usual, usual), latencies)
    if keys.latency not in known and fit.latency > least and sizes.min() > _SMALL_BYTES:
        notes.append(f"{keys.latency} is fitted to large sizes only; run nccl-tests with -b 8 to measure it")
    found = {keys.bandwidth: format_rate(round_significant(fit.bandwidth)), keys.latency: format_time(fit.latency)}
    return {key: known.get(key, value) for key, value in found.items()}


def _search(model: _Model, measured: Floats, bandwidths: tuple[float, float], latencies: tuple[float, float]) -> _Fit:
    """Minimize the mean absolute logarithm of predicted / measured, which weighs all sizes equally."""

    @cache
    def fit_latency(bandwidth: float) -> _Fit:
        predict = model(bandwidth)
        loss = cache(lambda latency: float(np.abs(np.log(predict(latency) / measured)).mean()))
        latency = _minimize(loss, *latencies, points=5, precision=0.01)
        return _Fit(loss(latency), bandwidth, latency)

    return fit_latency(
        _minimize(lambda bandwidth: fit_latency(bandwidth).loss, *bandwidths, points=21, precision=0.002)
    )


def _minimize(loss: Callable[[float], float], low: float, high: float, points: int, precision: float) -> float:
    """Return the minimum of a function on a geometric grid that is then refined to a relative ``precision``.

    The loss has jumps where NCCL switches algorithms, and is flat where another link is the bottleneck.
    """
    if low >= high:
        return low
    step = math.pow(high / low, 1 / (points - 1))
    values = [low * step**index for index in range(points)]
    while True:
        least = min(map(loss, values))
        best = min(value for value in values if loss(value) <= least + _TIE)
        if step < 1 + precision:
            return best
        step = math.sqrt(step)
        values = [max(low, best / step), best, min(high, best * step)]
