"""Fit the constants of :mod:`simdist.timing.compute.operator_model` to the runs that are not held out.

Each run is planned with the current constants. Its step time is then taken to be linear in the seconds of its passes,
so repeat the fit with the printed constants until they no longer change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from scipy.optimize import least_squares

from analysis.fidelity.gpu_runs.tables import SERVER_GPUS, build_scenario
from simdist.communication.descriptors import ComputeOp
from simdist.errors import InputError
from simdist.planner.core import SimulatorCache, plan
from simdist.runs.replay.repeated_waves import count_waves
from simdist.scenario.overrides import override
from simdist.timing.compute.operator_model import SOFTWARE, OperatorModel, Software

FIELDS = Software._fields[:5]
#: Values that constants keep unless the runs say otherwise. Only eager runs are bound by their host.
PRIORS: Mapping[tuple[str, str], float] = {
    **{("eager", field): value for field, value in zip(FIELDS, (1.1, 1.1, 8.0, 2.0, 160e-6), strict=True)},
    **{("fused", field): value for field, value in zip(FIELDS, (1.1, 1.1, 4.0, 2.0, 80e-6), strict=True)},
    **{("megatron", field): value for field, value in zip(FIELDS, (1.1, 1.1, 4.0, 1.0, 80e-6), strict=True)},
    ("h100", "sustained"): 0.85,
    ("b200", "sustained"): 0.85,
    ("all", "float8_factor"): 1.25,
}
#: A constant at e times its prior costs as much as this error in all runs of one source.
PRIOR_WEIGHT = 0.03
#: Errors beyond this count linearly instead of quadratically, because some runs were slowed by their cluster.
OUTLIER = 0.05


class LinearRun(NamedTuple):
    """A measured step, and its planned time as ``offset + slope x (seconds of the passes)``."""

    run: Any
    seconds: float
    model: OperatorModel
    passes: Counter[ComputeOp]
    offset: float
    slope: float

    def predict(self, constants: Mapping[tuple[str, str], float]) -> float:
        """Return the step time with other constants."""
        model = self.model
        assert model.device.kernels is not None
        fitted: dict[str, Any] = {field: constants[self.run.software, field] for field in FIELDS}
        software = model.software._replace(**fitted)
        kernels = replace(model.device.kernels, sustained=constants.get((self.run.device, "sustained"), 1.0))
        model = replace(model, software=software, float8_factor=constants["all", "float8_factor"])
        model = replace(model, device=replace(model.device, kernels=kernels))
        return self.offset + self.slope * _sum_seconds(model, self.passes)


def _sum_seconds(model: OperatorModel, passes: Counter[ComputeOp]) -> float:
    return sum(count * model.estimate_seconds(op) for op, count in passes.items())


def linearize(runs: pd.DataFrame) -> Iterator[LinearRun]:
    """Yield the runs to fit: those that ended, are not held out, and keep tensor parallelism within a server."""
    cache = SimulatorCache()
    for run in runs[(runs.status == "ok") & ~runs.held_out & (runs.tp <= SERVER_GPUS)].itertuples():
        scenario = build_scenario(run, {"compute.software": run.software})
        try:
            planned = plan(scenario, cache)
        except InputError:  # too large to plan
            continue
        slower = cache.replay(planned.recorded_steps, override(scenario, {"compute.scale": 1.1})).step_seconds
        passes = Counter[ComputeOp]()
        for wave, count in count_waves(planned.ops):
            for op in wave:
                if isinstance(op, ComputeOp) and op.operators is not None:
                    passes[replace(op, tensor="")] += count
        model = scenario.compute.operator_model
        assert model is not None
        share = (slower - planned.step_seconds) / 0.1
        # Interleaved stages have a shorter bubble than the planned 1F1B schedule.
        bubbles = (scenario.accumulate + run.pp - 1) / (scenario.accumulate + (run.pp - 1) / run.vp)
        slope = share / _sum_seconds(model, passes)
        yield LinearRun(run, run.step_seconds * bubbles, model, passes, planned.step_seconds - share, slope)


def fit_constants(runs: list[LinearRun]) -> dict[tuple[str, str], float]:
    """Return the constants with the least error in log time. Every source has the same weight."""
    sizes = Counter(one.run.source for one in runs)
    weights = np.array([sizes[one.run.source] ** -0.5 for one in runs])
    priors = np.array(list(PRIORS.values()))

    def list_residuals(logs: np.ndarray) -> np.ndarray:
        constants = dict(zip(PRIORS, priors * np.exp(logs), strict=True))
        errors = np.log([one.predict(constants) / one.seconds for one in runs])
        robust = errors / (1 + (errors / OUTLIER) ** 2) ** 0.25
        return np.concatenate([weights * robust, PRIOR_WEIGHT * logs])

    logs = least_squares(list_residuals, np.zeros(len(priors))).x
    return dict(zip(PRIORS, (priors * np.exp(logs)).tolist(), strict=True))


def describe_constants(constants: Mapping[tuple[str, str], float]) -> str:
    """Return one line for each kind of software, and for each other constant."""
    lines = [f"{name}: " + ", ".join(f"{field}={constants[name, field]:.3g}" for field in FIELDS) for name in SOFTWARE]
    lines += [f"{owner}: {field}={value:.3g}" for (owner, field), value in constants.items() if owner not in SOFTWARE]
    return "\n".join(lines)
