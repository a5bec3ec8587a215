"""Fit the constants of :mod:`simdist.timing.compute.operator_model`, and test them on sources that are left out.

Each run is planned with the current constants. Its step time is then taken to be linear in the seconds of its passes,
so repeat the fit with the printed constants until they no longer change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from statistics import fmean, median
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import pandas as pd
from scipy.optimize import least_squares

from analysis.fidelity.gpu_runs.tables import SERVER_GPUS, build_scenario
from analysis.fidelity.published_runs.pricing import published_seconds
from analysis.fidelity.published_runs.rows import tables
from simdist.communication.descriptors import ComputeOp
from simdist.errors import InputError
from simdist.planner.core import RunEstimate, SimulatorCache, plan
from simdist.runs.replay.repeated_waves import count_waves
from simdist.runs.timing_builders import build_compute
from simdist.scenario.overrides import override
from simdist.timing.compute.operator_model import SOFTWARE, OperatorModel, Software, select_software

Constants: TypeAlias = Mapping[tuple[str, str], float]

FIELDS = Software._fields[:5]
#: Values that constants keep unless the runs say otherwise. Only eager runs are bound by their host. Eager and fused
#: code call the same matmul and attention kernels, and so share those constants.
PRIORS: Constants = {
    **{("eager", field): value for field, value in zip(FIELDS[2:], (8.0, 2.0, 160e-6), strict=True)},
    **{("fused", field): value for field, value in zip(FIELDS, (1.1, 1.1, 4.0, 2.0, 80e-6), strict=True)},
    **{("megatron", field): value for field, value in zip(FIELDS, (1.1, 1.1, 4.0, 1.0, 80e-6), strict=True)},
    ("fused", "split_host_seconds"): 146e-6,
    # Factors that plans lack: one framework's attention is slow, and another is written in CUDA.
    ("llmq", "scale"): 1.0,
    ("composer-fsdp1", "attention"): 1.1,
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
    """Where a run is from, and its ``compute.software``, which is None if the source does not tell."""

    source: str
    framework: str = ""
    software: str | None = None


class LinearRun(NamedTuple):
    """A measured step, and its planned time as ``offset + slope x (seconds of the passes)``.

    ``range`` has the ends of the plan's range with the default software, as multiples of its step time.
    """

    label: Label
    device: str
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
        name = self.label.software or "fused" if is_named else "fused"
        owners = [self.label.framework, name, "fused"] if is_named else [name]
        fitted: dict[str, Any] = {
            field: next(constants[owner, field] for owner in owners if (owner, field) in constants) for field in FIELDS
        }
        if self.is_split:
            fitted["host_seconds"] = constants.get((name, "split_host_seconds"), fitted["host_seconds"])
        megatron = SOFTWARE["megatron"]._replace(attention=constants["megatron", "attention"])
        table: dict[Any, Software] = {**SOFTWARE, "megatron": megatron}
        software = select_software(name, device.kernels, {**table, name: table[name]._replace(**fitted)})
        kernels = replace(device.kernels, sustained=constants.get((self.device, "sustained"), 1.0))
        shared: dict[str, Any] = {field: value for (owner, field), value in constants.items() if owner == "all"}
        model = replace(self.model, device=replace(device, kernels=kernels), software=software, **shared)
        scale = constants.get((owners[0], "scale"), 1.0)
        return self.offset + self.slope * scale * _sum_seconds(model, self.passes)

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
        with suppress(InputError):  # too large to plan
            planned = plan(build_scenario(run, {"compute.software": run.software}), cache)
            # Interleaved stages have a shorter bubble than the planned 1F1B schedule.
            count = planned.scenario.accumulate
            bubbles = (count + run.pp - 1) / (count + (run.pp - 1) / run.vp)
            label = Label(_SAME_SOURCE.get(run.source, run.source), run.framework, run.software)
            yield _linearize_plan(label, planned, run.step_seconds * bubbles, cache)
    for table in tables():
        for row in (row for row in table.runs if row.not_priced is None):
            planned = plan(row.scenario(), cache)
            seconds = published_seconds(table, row, planned.samples * planned.scenario.accumulate)
            linear = _linearize_plan(Label(table.repository, software=table.software), planned, seconds, cache)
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
    default = (
        plan(override(scenario, {"compute.software": "fused"}), cache)
        if scenario.compute.software != "fused"
        else planned
    )
    low, high = (bound / default.step_seconds for bound in default.step_range)
    is_split = scenario.mesh.tensor > 1
    return LinearRun(label, scenario.compute.device, is_split, seconds, model, passes, *line, (low, high))


def fit_constants(runs: Sequence[LinearRun]) -> Constants:
    """Return the constants with the least error in log time, both with each run's software named and with the default.

    Every source has the same weight.
    """
    cases = [(one, is_named) for one in runs for is_named in one.ways]
    sizes = Counter((one.label.source, is_named) for one, is_named in cases)
    weights = np.array([sizes[one.label.source, is_named] ** -0.5 for one, is_named in cases])
    priors = np.array(list(PRIORS.values()))

    def list_residuals(logs: np.ndarray) -> np.ndarray:
        constants = dict(zip(PRIORS, priors * np.exp(logs), strict=True))
        errors = np.log([one.predict(constants, is_named) / one.seconds for one, is_named in cases])
        robust = errors / (1 + (errors / OUTLIER) ** 2) ** 0.25
        return np.concatenate([weights * robust, PRIOR_WEIGHT * logs])

    logs = least_squares(list_residuals, np.zeros(len(priors)), ftol=1e-3).x
    return dict(zip(PRIORS, (priors * np.exp(logs)).tolist(), strict=True))


def tabulate_left_out(runs: Sequence[LinearRun]) -> Iterator[Sequence[str]]:
    """Yield each source's median error with the defaults, under constants that were fitted to the other sources."""
    yield "Source left out", "Runs", "Median error", "Median bias", "In the range"
    medians = []
    shares = []
    for source in dict.fromkeys(one.label.source for one in runs):
        constants = fit_constants([one for one in runs if one.label.source != source])
        own = [one for one in runs if one.label.source == source]
        errors = [one.predict(constants, False) / one.seconds - 1 for one in own]
        medians.append(median(map(abs, errors)))
        shares.append(
            fmean(one.range[0] <= 1 / (1 + error) <= one.range[1] for one, error in zip(own, errors, strict=True))
        )
        yield source, str(len(own)), f"{medians[-1]:.1%}", f"{median(errors):+.1%}", f"{shares[-1]:.0%}"
    yield "Median source; mean share", "", f"{median(medians):.1%}", "", f"{fmean(shares):.0%}"


def describe_constants(constants: Constants) -> str:
    """Return one line for each kind of software, device or framework."""
    lines: dict[str, list[str]] = {}
    for (owner, field), value in constants.items():
        lines.setdefault(owner, []).append(f"{field}={value:.3g}")
    return "\n".join(f"{owner}: {', '.join(values)}" for owner, values in lines.items())
