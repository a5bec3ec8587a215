"""A small convergence study of the methods in a ranking, scaled to the same ratio of compute to communication.

Each method of the study is planned too, and its slow-link bytes are compared with those of its row.
"""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np

from simdist.errors import InputError
from simdist.files.yaml_io import dump_yaml
from simdist.network.builtin_topologies.rail_optimised import H100_SERVER_RATE
from simdist.planner.candidates import BASELINE, OWN_METHOD, STUDY_RATE, list_candidates
from simdist.planner.core import RunEstimate, SimulatorCache, build_meta_task, plan
from simdist.planner.model_scenarios import vary_scenario
from simdist.planner.ranking import RankedMethod, Ranking
from simdist.planner.real_size import list_fixed_settings
from simdist.planner.retiming import find_one_way_latency, find_slow_link, retime_step, scale_slow_links
from simdist.planner.site_spans import AXES, measure_spans
from simdist.runs.replay.repeated_waves import iter_compute_seconds
from simdist.runs.timing_builders import build_compute
from simdist.scenario import Scenario
from simdist.scenario.overrides import override
from simdist.settings.units import format_rate, format_time
from simdist.storage.labels import group_by_reason, join_labels
from simdist.timing.compute.roofline import PASSES
from simdist.workloads import ByteGPT

#: The study has at most this many replicas or shards, which keeps it small.
MAX_REPLICAS = 8
#: The steps of budget 1. Half of the quick form's are still a multiple of every candidate's interval.
STEPS = 1200
#: A method is reported if its share of the baseline's slow-link bytes differs from the plan's by over this factor.
BYTES_TOLERANCE = 1.25
_MAX_DEPTH = 4
_SLOWDOWN = 1e4
_PROBE_FLOPS = 1e9
_WORKLOAD = ByteGPT(width=64, heads=4, context=32, batch=4)


class _ScaledMethod(NamedTuple):
    """A method's overrides and plan, and the ratio of its share of the baseline's bytes to that of its row."""

    settings: dict[str, Any]
    plan: RunEstimate
    byte_factor: float

    @property
    def mismatch(self) -> float:
        return max(self.byte_factor, 1 / self.byte_factor) if self.byte_factor else math.inf


def build_scaled_study(ranking: Ranking, options: Sequence[str] = ()) -> dict[str, Any]:
    """Return a study of the ranked methods on a small byte-level decoder, as plain data.

    The device and ``network.speed`` are set so that the baseline's forward and backward passes, and the transfer of its
    gradients over the slow links, take as long as in the plan. Bandwidths in the report are thus the real cluster's.

    Args:
        options: the arguments with which ``simdist report`` plans the ranking's model and cluster.

    Raises:
        InputError: if the plan has a bandwidth trace, or no traffic on the links of ``network.bandwidth``.
    """
    large = ranking.baseline
    # The baseline's layout may have merged replicas, or replaced shards by tensor parallelism, which cannot be trained.
    is_merged = large.scenario.mesh.replicas != ranking.scenario.mesh.replicas
    if is_merged or measure_spans(large.scenario) != measure_spans(ranking.scenario):
        large = plan(vary_scenario(ranking.scenario, BASELINE))
    if not (large.bottleneck_bytes_per_step and measure_spans(large.scenario)):
        raise InputError(
            f"--study: got the mesh {large.scenario.mesh.shape} without workers that communicate over slow links; "
            "expected at least two sites, as with --sites 2 --link 1Gbit/s,30ms"
        )
    if (trace := large.scenario.network.trace) is not None:
        raise InputError(
            f"--study: got the network.trace {trace.path!r}, to which a study cannot be scaled; expected a constant "
            "rate, as with --link 1Gbit/s,30ms"
        )
    base = _describe_base(large.scenario) | {"overlap": ranking.scenario.to_dict()["overlap"]}
    simulators = SimulatorCache()
    small = plan(vary_scenario(Scenario.from_dict(base), {}), simulators)
    useful, transfer = _measure_times(large)
    small_useful, small_transfer = _measure_times(small)
    base["network"]["speed"] = float(f"{small_transfer / transfer:.4g}")

    # The report treats the first method as the baseline.
    order = [*(one.label for one in list_candidates(ranking.scenario)), OWN_METHOD]
    ranked = {row.candidate.label: row for row in ranking.methods if row.candidate.study is not None}
    rows = {label: ranked[label] for label in order if label in ranked}
    scaled = {label: _scale_method(row, ranking, large, small, simulators) for label, row in rows.items()}
    methods = {label: one.settings for label, one in scaled.items() if one}
    speeds = _fit_speeds([(one.plan, rows[label].plan) for label, one in scaled.items() if one])
    speeds["scale"] = useful / small_useful * speeds["peak_flops"] / _PROBE_FLOPS
    base["compute"] |= {key: float(f"{value:.4g}") for key, value in speeds.items()}
    planned = {label: _list_planned_ranks(rows[label], settings) for label, settings in methods.items()}
    rates = {label: one.plan.scenario.optimizer.lr for label, one in scaled.items() if one}
    grids = {label: {"optimizer.lr": [rate / 2, rate, rate * 2]} for label, rate in rates.items()}
    bandwidth, _ = find_slow_link(ranking.scenario)
    return {
        "name": base["name"],
        "base": base,
        "methods": methods,
        "tuning": {"methods": grids, "seeds": [100], "trials": 4},
        "seeds": [0, 1, 2],
        "budgets": [0.5, 1, 2, 3],
        "target": "baseline",
        "networks": {"network.bandwidth": [format_rate(bandwidth * times) for times in (0.1, 1, 10)]},
        "quick": {"base.steps": STEPS // 2, "budgets": [0.5, 1, 2], "tuning": None, "seeds": [0]},
        "scaled_from": {
            "options": [*options],
            "methods": {label: ranks for label, ranks in planned.items() if ranks},
            "notes": _describe_differences(rows, scaled),
        },
    }


def format_scaled_study(study: dict[str, Any]) -> str:
    """Return the result of :func:`build_scaled_study` as YAML, with a comment on what it keeps of the plan."""
    about = (
        "Run this file with `simdist study FILE`, or first with --quick. It trains a small decoder with the methods of "
        "`simdist plan --compare`. The device and network.speed are scaled so that AdamW computes and transfers as "
        "long as in the plan, and the optimizers' updates take about as long. The methods send the plan's dtypes, and "
        f"their bytes relative to AdamW's are within {BYTES_TOLERANCE - 1:.0%} of the plan's, except as listed in "
        "scaled_from.notes. They compute in float32, and only the learning rate is tuned. A ranking at this size may "
        "not hold at a larger one."
    )
    return "".join(f"# {line}\n" for line in textwrap.wrap(about, 116)) + dump_yaml(study)


def _describe_base(large: Scenario) -> dict[str, Any]:
    """Return AdamW on the small model, with the plan's encodings, and a mesh that crosses the slow links alike."""
    spans = measure_spans(large)
    sizes = {
        "replicas": min(large.mesh.replicas, MAX_REPLICAS),
        "stages": large.mesh.stages if "stages" in spans else 1,
        "shards": min(spans.get("shards", 1), MAX_REPLICAS),
    }
    kept = {"one_hop", "gradient_sync", "matrix_batches", "send_padding"}
    codecs = large.codecs
    if "shards" in spans:
        kept |= {"sharding", *(["reshard_after_forward"] if isinstance(large.mesh.reshard_after_forward, bool) else [])}
    else:
        del codecs["params"]
    if "stages" not in spans:
        codecs = {kind: name for kind, name in codecs.items() if not kind.startswith("activation")}
    workload = _WORKLOAD.model_copy(update={"depth": max(_choose_depth(large), sizes["stages"])})
    accumulation = {}
    if large.accumulate_sync == "every" or spans.keys() - {"replicas"}:  # each micro-batch crosses the slow links
        accumulation = {"accumulate": min(large.accumulate, workload.batch), "accumulate_sync": large.accumulate_sync}
        workload = workload.model_copy(update={"batch": workload.batch // min(large.accumulate, workload.batch)})
    link = {"bandwidth": format_rate(find_slow_link(large)[0]), "latency": format_time(find_one_way_latency(large))}
    training = large.model_dump(mode="json", include={"clip_grad_norm", "clip_grad_scope"}, exclude_defaults=True)
    if large.privacy:
        training["privacy"] = large.to_dict()["privacy"]
    return {
        "name": "scaled-study",
        "steps": STEPS,
        "workload": {"name": workload.name, **workload.model_dump(exclude_unset=True)},
        "optimizer": {"name": "adamw", "lr": STUDY_RATE},
        "lr_schedule": {"warmup": 20, "shape": "linear", "decay_fraction": 0.2, "final": 0.0},
        "engine": {"name": "inline" if sizes["stages"] > 1 or large.privacy else "stacked", "threads": 1},
        "mesh": sizes | large.mesh.model_dump(include=kept, exclude_defaults=True),
        **accumulation,
        **training,
        "wire": codecs,
        "network": {
            "topology": "sites",
            "server_bandwidth": format_rate(H100_SERVER_RATE),
            **_place_workers(large, sizes),
            **link,
        },
        "compute": {"device": "custom", "peak_flops": _PROBE_FLOPS, "factorisation": _PROBE_FLOPS},
    }


def _choose_depth(large: Scenario) -> int:
    """Return the depth at which hidden matrices have about their share of the large model's parameters."""
    params = [param for unit in build_meta_task(large).units for param in unit.params]
    hidden = sum(math.prod(param.shape) for param in params if param.role == "matrix")
    others = sum(math.prod(param.shape) for param in params) - hidden
    block = sum(math.prod(spec.shape) for spec in _WORKLOAD.block_specs(0))
    root = sum(math.prod(spec.shape) for spec in _WORKLOAD.root_specs())
    return max(1, min(_MAX_DEPTH, round(root / block * hidden / max(others, 1))))


def _place_workers(large: Scenario, sizes: dict[str, int]) -> dict[str, Any]:
    """Return the network settings that put each small worker at the site of the large one that it stands for."""
    shape = [getattr(large.mesh, axis) for axis in AXES]
    islands = np.reshape(large.network.network(large.workers).islands, (*shape, -1))[..., 0]
    samples = (np.arange(sizes[axis]) * size // sizes[axis] for axis, size in zip(AXES, shape, strict=True))
    sites = islands[np.ix_(*samples)].ravel()
    counts = np.unique(sites, return_counts=True)[1].tolist()
    hosts = np.argsort(np.argsort(sites, kind="stable")).tolist()
    settings = {"site_size": counts[0]} if len({*counts}) == 1 else {"site_sizes": counts}
    return settings if hosts == sorted(hosts) else settings | {"placement": hosts}


def _scale_method(
    row: RankedMethod, ranking: Ranking, large: RunEstimate, small: RunEstimate, simulators: SimulatorCache
) -> _ScaledMethod | None:
    """Return the variant of a row whose bytes are closest to the plan's; None if the small model supports none."""
    assert large.bottleneck_bytes_per_step
    assert small.bottleneck_bytes_per_step
    expected = small.bottleneck_bytes_per_step * (row.plan.bottleneck_bytes_per_step or 0.0)
    expected /= large.bottleneck_bytes_per_step
    found = []
    for settings in _list_variants(row, ranking):
        with suppress(InputError):
            estimate = plan(vary_scenario(small.scenario, settings), simulators)
            sent = estimate.bottleneck_bytes_per_step or 0.0
            found.append(_ScaledMethod(settings, estimate, sent / expected if expected else 1.0))
    return min(found, key=attrgetter("mismatch"), default=None)


def _list_variants(row: RankedMethod, ranking: Ranking) -> Iterator[dict[str, Any]]:
    """Yield a row's settings for the small model: as planned, and at lower fixed ranks."""
    candidate = row.candidate
    scenario = row.plan.scenario
    settings = {**candidate.settings, **(candidate.study or {})}
    if candidate.label == OWN_METHOD:  # a user's class need not support the stacked engine
        own = ranking.scenario.to_dict()
        settings = {**{key: own[key] for key in BASELINE}, **settings, "engine.name": "inline"}
    if scenario.schedule.sends_models:
        settings["wire.params"] = scenario.codecs["params"]
    ranks = _read_fixed_ranks(scenario)
    steps = range(2 * max(ranks.values(), default=0).bit_length() or 1)
    lowered = dict.fromkeys(tuple(max(1, round(rank / 2 ** (step / 2))) for rank in ranks.values()) for step in steps)
    yield from ({**settings, **dict(zip(ranks, values, strict=True))} for values in lowered)


def _read_fixed_ranks(scenario: Scenario) -> dict[str, int]:
    pairs = (text.split("=", 1) for text in list_fixed_settings(scenario))
    return {key: int(value) for key, value in pairs if value.isdecimal()}


def _list_planned_ranks(row: RankedMethod, settings: dict[str, Any]) -> dict[str, int]:
    return {key: rank for key, rank in _read_fixed_ranks(row.plan.scenario).items() if settings[key] != rank}


def _describe_differences(rows: dict[str, RankedMethod], scaled: dict[str, _ScaledMethod | None]) -> list[str]:
    """Return sentences on the ranks that labels omit, and on the rows that the study lacks or changes."""
    ranked = {label: row.candidate.settings for label, row in rows.items() if row.candidate.other_ranks}
    fractions = {label: f"1/{1 / settings['optimizer']['rank_fraction']:g}" for label, settings in ranked.items()}
    notes = [f"The rank of {join_labels(labels)} is {text}." for text, labels in group_by_reason(fractions).items()]
    if missing := [label for label, one in scaled.items() if one is None]:
        notes.append(f"This study lacks {join_labels(missing)}, which the small model does not support.")
    differing = [
        f"{label} {one.byte_factor:.2g}×" for label, one in scaled.items() if one and one.mismatch > BYTES_TOLERANCE
    ]
    if differing:
        notes.append(f"After scaling, these send a multiple of their planned slow-link bytes: {'; '.join(differing)}.")
    if scaled.get(OWN_METHOD) and not rows[OWN_METHOD].candidate.study:
        notes.append(f"{OWN_METHOD} starts from the plan's learning rate, which may not suit the small model.")
    return notes


def _fit_speeds(pairs: Sequence[tuple[RunEstimate, RunEstimate]]) -> dict[str, float]:
    """Return the device's rates at which the updates of the small plans take about as long as those of the large ones.

    With its tiny batch, the small model would otherwise spend longer on Muon's update than on the passes.
    """
    parts = []
    for small, _ in pairs:
        whole = _measure_update(small, small.scenario)
        arithmetic = _measure_update(small, override(small.scenario, {"compute.factorisation": _PROBE_FLOPS**3}))
        parts.append([arithmetic, whole - arithmetic])
    seconds = [_measure_update(large, large.scenario) for _, large in pairs]
    slowdowns = np.linalg.lstsq(parts, seconds, rcond=_SLOWDOWN**-2)[0].clip(1 / _SLOWDOWN)
    return dict(zip(("peak_flops", "factorisation"), (_PROBE_FLOPS / slowdowns).tolist(), strict=True))


def _measure_update(estimate: RunEstimate, scenario: Scenario) -> float:
    """Return the seconds per step that a worker of ``scenario`` computes outside the passes."""
    work = iter_compute_seconds(estimate.ops, build_compute(scenario))
    return math.fsum(seconds for purpose, seconds in work if purpose not in PASSES) / estimate.steps


def _measure_times(estimate: RunEstimate) -> tuple[float, float]:
    """Return the seconds per step in forward and backward passes, and those that the slow links need for its bytes."""
    # On much slower links, the step time grows with the transfer time alone: latency and overlap cancel out.
    slow, slower = (retime_step(estimate, scale_slow_links(estimate.scenario, 1 / _SLOWDOWN / n)) for n in (1, 2))
    return estimate.utilisation * estimate.step_seconds, (slower - slow) / _SLOWDOWN
