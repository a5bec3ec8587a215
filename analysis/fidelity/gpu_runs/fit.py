"""Fit the constants of :mod:`simdist._src.clock.timing.compute.operator_model` to measured runs.

Each run is planned with the current constants. Its step time is then taken to be linear in the seconds of its passes,
so repeat the fit with the printed constants until they no longer change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import pandas as pd
from scipy.optimize import least_squares

from analysis.fidelity.gpu_runs.tables import SERVER_GPUS, build_scenario, describe_software
from analysis.fidelity.published_runs.pricing import published_seconds
from analysis.fidelity.published_runs.rows import tables
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.timing.compute.device_specs import devices
from simdist._src.clock.timing.compute.operator_model import (
    ATTENTION_KERNELS,
    EAGER_HOST_SECONDS,
    EXPOSED_TRAFFIC,
    FLOAT8_FACTOR,
    SOFTWARE,
    OperatorModel,
    Software,
)
from simdist._src.extras.planner.core import RunEstimate, SimulatorCache, plan
from simdist._src.runs.replay.repeated_waves import count_waves
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.timing_builders import build_compute
from simdist.errors import InputError

Constants: TypeAlias = Mapping[tuple[str, str], float]

FIELDS = Software._fields[:5]
#: Values that constants keep unless the runs say otherwise. Eager code shares its matmul kernels with fused code.
PRIORS: Constants = {
    **{("unknown", field): value for field, value in zip(FIELDS, (1.1, 1.1, 4.0, 2.0, 80e-6), strict=True)},
    **{("eager", field): value for field, value in zip(FIELDS[2:], (8.0, 2.0, 160e-6), strict=True)},
    **{("fused", field): value for field, value in zip(FIELDS[2:], (4.0, 2.0, 80e-6), strict=True)},
    **{("megatron", field): value for field, value in zip(FIELDS[2:], (4.0, 1.0, 80e-6), strict=True)},
    **{(name, "matmul"): 1.1 for name in ("fused", "megatron")},
    **{(name, "split_host_seconds"): 146e-6 for name in ("unknown", "fused")},
    **{(kernel, "attention"): 1.1 for kernel in ATTENTION_KERNELS},
    # Plans lack this factor for a framework that is written in CUDA.
    ("llmq", "scale"): 1.0,
    **{(device, "sustained"): 0.85 for device in ("h100", "b200", "l40s")},
    ("rtx4090", "sustained"): 1.0,
    ("all", "float8_factor"): 1.25,
    ("all", "exposed_traffic"): 0.6,
}
_SAME_SOURCE = {"mosaicml_context": "mosaicml/llm-foundry"}
#: A constant at e times its prior costs as much as this error in all runs of one source.
PRIOR_WEIGHT = 0.03
#: Errors beyond this count linearly instead of quadratically, because some runs were slowed by their cluster.
OUTLIER = 0.05


class Label(NamedTuple):
    """Where a run is from, and its ``compute.software`` and ``attention_kernel`` if the source tells."""

    source: str
    framework: str = ""
    software: str | None = None
    attention_kernel: str | None = None


class LinearRun(NamedTuple):
    """A measured step, and its planned time as ``offset + slope x (seconds of the passes)``.

    Attributes:
        job: What runs have in common if one can serve as the measured step of another: source, GPU, width and dtype.
        range: The ends of the plan's range with the default software, as multiples of its step time.
    """

    label: Label
    job: tuple[Any, ...]
    device: str
    gpus: int
    is_split: bool
    seconds: float
    model: OperatorModel
    passes: Counter[ComputeOp]
    offset: float
    slope: float
    range: tuple[float, float]

    def predict(self, constants: Constants, is_named: bool) -> float:
        """Return the step time with other constants, for the run's own software or else for the default."""
        device = self.model.device
        assert device.kernels is not None
        kernels = replace(device.kernels, sustained=constants.get((self.device, "sustained"), 1.0))
        shared: dict[str, Any] = {field: value for (owner, field), value in constants.items() if owner == "all"}
        software = self._select_software(constants, is_named)
        model = replace(self.model, device=replace(device, kernels=kernels), software=software, **shared)
        scale = constants.get((self.label.framework, "scale"), 1.0) if is_named else 1.0
        return self.offset + self.slope * scale * _sum_seconds(model, self.passes)

    def _select_software(self, constants: Constants, is_named: bool) -> Software:
        name: Any = self.label.software if is_named else "unknown"
        kernel = self.label.attention_kernel or ("tuned" if name == "megatron" else "flash2") if is_named else name
        assert self.model.device.kernels is not None
        if self.model.device.kernels.portable_attention is None:
            kernel = "tuned"
        fitted: dict[str, Any] = {field: value for (owner, field), value in constants.items() if owner == name}
        fitted["attention"] = constants[kernel, "attention"]
        fitted.setdefault("matmul", constants["fused", "matmul"])
        if self.is_split:
            fitted["host_seconds"] = fitted.get("split_host_seconds", fitted["host_seconds"])
        return SOFTWARE[name]._replace(tuned_attention=kernel == "tuned", **fitted)

    @property
    def ways(self) -> list[bool]:
        """The values of ``is_named`` under which the run is fitted. No default stands for hand-written CUDA."""
        return [True] * bool(self.label.software) + [False] * ((self.label.framework, "scale") not in PRIORS)


def _sum_seconds(model: OperatorModel, passes: Counter[ComputeOp]) -> float:
    return sum(count * model.estimate_seconds(op) for op, count in passes.items())


def linearize(runs: pd.DataFrame) -> Iterator[LinearRun]:
    """Yield the runs to fit: those that ended, are not held out, and keep tensor parallelism within a server.

    They are followed by those of :mod:`analysis.fidelity.published_runs` that mostly compute.
    """
    cache = SimulatorCache()
    for run in runs[(runs.status == "ok") & ~runs.held_out & (runs.tp <= SERVER_GPUS)].itertuples():
        named = describe_software(run)
        with suppress(InputError):  # too large to plan
            planned = plan(build_scenario(run, named), cache)
            # Interleaved stages have a shorter bubble than the planned 1F1B schedule.
            count = planned.scenario.accumulate
            bubbles = (count + run.pp - 1) / (count + (run.pp - 1) / run.vp)
            label = Label(_SAME_SOURCE.get(run.source, run.source), run.framework, *named.values())
            yield _linearize_plan(label, planned, run.step_seconds * bubbles, cache)
    for table in tables():
        for row in (row for row in table.runs if row.not_priced is None):
            planned = plan(row.scenario(), cache)
            seconds = published_seconds(table, row, planned.samples * planned.scenario.accumulate)
            label = Label(table.repository, software=table.software, attention_kernel=table.attention_kernel)
            linear = _linearize_plan(label, planned, seconds, cache)
            if linear.offset < planned.step_seconds / 2:
                yield linear


def _linearize_plan(label: Label, planned: RunEstimate, seconds: float, cache: SimulatorCache) -> LinearRun:
    scenario = planned.scenario
    passes = Counter[ComputeOp]()
    for wave, count in count_waves(planned.ops):
        for op in wave:
            if isinstance(op, ComputeOp) and op.operators is not None:
                passes[ComputeOp(op.flops, format=op.format, operators=op.operators)] += count
    model = build_compute(scenario).operators
    assert model is not None
    slower = cache.replay(planned.recorded_steps, override(scenario, {"compute.scale": 1.1})).step_seconds
    share = (slower - planned.step_seconds) / 0.1
    line = planned.step_seconds - share, share / _sum_seconds(model, passes)
    default = planned
    if scenario.compute.software != "unknown":
        default = plan(override(scenario, {"compute.software": "unknown", "compute.attention_kernel": None}), cache)
    low, high = (bound / default.step_seconds for bound in default.step_range)
    is_split = scenario.mesh.tensor > 1
    device = scenario.compute.device
    job = (label.source, device, scenario.to_dict()["workload"]["width"], scenario.precision.matmul)
    return LinearRun(label, job, device, scenario.workers, is_split, seconds, model, passes, *line, (low, high))


def read_default_constants() -> Constants:
    """Return the shipped constants that default plans and launches depend on."""
    constants = {("all", "float8_factor"): FLOAT8_FACTOR, ("all", "exposed_traffic"): EXPOSED_TRAFFIC}
    constants["tuned", "attention"] = ATTENTION_KERNELS["tuned"]
    constants["eager", "host_seconds"] = EAGER_HOST_SECONDS
    for owner, field in PRIORS:
        if owner == "unknown":
            constants[owner, field] = getattr(SOFTWARE["unknown"], field)
        elif field == "sustained":
            constants[owner, field] = getattr(devices.get(owner).kernels, field)
    return constants


def fit_constants(runs: Sequence[LinearRun], held: Constants) -> Constants:
    """Return the constants with the least error in log time, both with each run's software named and with the default.

    Every source has the same weight.

    Args:
        held: Constants that keep their values.
    """
    cases = [(one, is_named) for one in runs for is_named in one.ways]
    sizes = Counter((one.label.source, is_named) for one, is_named in cases)
    weights = np.array([sizes[one.label.source, is_named] ** -0.5 for one, is_named in cases])
    free = [key for key in PRIORS if key not in held]
    priors = np.array([PRIORS[key] for key in free])

    def complete(logs: np.ndarray) -> Constants:
        return {**held, **dict(zip(free, (priors * np.exp(logs)).tolist(), strict=True))}

    def list_residuals(logs: np.ndarray) -> np.ndarray:
        constants = complete(logs)
        errors = np.log([one.predict(constants, is_named) / one.seconds for one, is_named in cases])
        robust = errors / (1 + (errors / OUTLIER) ** 2) ** 0.25
        return np.concatenate([weights * robust, PRIOR_WEIGHT * logs])

    return complete(least_squares(list_residuals, np.zeros(len(priors)), ftol=1e-3).x)


def describe_constants(constants: Constants) -> str:
    """Return one line for each kind of software, device or framework."""
    lines: dict[str, list[str]] = {}
    for (owner, field), value in constants.items():
        lines.setdefault(owner, []).append(f"{field}={value:.3g}")
    return "\n".join(f"{owner}: {', '.join(values)}" for owner, values in lines.items())
