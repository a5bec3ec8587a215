"""The settings that ``simdist plan`` lists above its tables."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from simdist._src.base.settings import Settings
from simdist._src.base.settings.units import format_count
from simdist._src.clock.timing.compute.uncertainty import is_estimated
from simdist._src.extras.planner.core import RunEstimate
from simdist._src.extras.planner.setup_text import (
    describe_devices,
    describe_exchange,
    describe_network,
    describe_overlap,
    name_model,
)
from simdist._src.frontend.commands.plan_reduce_dtype import describe_reduce_dtype
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.sweep.naming import value_label


def format_plan_header(plans: Sequence[RunEstimate], with_steps: bool = True) -> str:
    """Format the settings that all estimates share, for display above the tables."""
    split = any(p.scenario.mesh.tensor > 1 for p in plans)
    facts = [
        ("model", {_describe_model(p) for p in plans}),
        ("batch per tensor group" if split else "batch per worker", {_describe_batch(p) for p in plans}),
        ("mesh", {str(p.scenario.mesh.shape) + ", mesh.one_hop=true" * p.scenario.mesh.one_hop for p in plans}),
        ("optimizer", {_describe_method(p.scenario.optimizer) for p in plans}),
        ("schedule", {_describe_method(p.scenario.schedule) for p in plans}),
        ("wire", {_describe_wire(p.scenario) for p in plans}),
        ("gradients", {describe_reduce_dtype(p.scenario) for p in plans}),
        ("network", {describe_network(p.scenario) for p in plans}),
        ("device", {describe_devices(p.scenario, ",") for p in plans}),
        ("overlap", {_describe_overlap(p.scenario) for p in plans}),
        *([("steps", {str(p.steps) for p in plans})] if with_steps else []),
    ]
    lines = [f"{title}: {next(iter(texts)) if len(texts) == 1 else 'varies by plan'}" for title, texts in facts]
    return "\n".join(lines)


def list_setup_lines(plan: RunEstimate, scenario: Scenario) -> list[str]:
    """Return a line on a plan's model and batch with the mesh and devices of ``scenario``, and one on its network."""
    sizes = f"{format_count(plan.parameters)} parameters, {plan.global_batch:,} {plan.counted[1]} per step"
    setup = f"{name_model(scenario)}: {sizes}, {scenario.mesh.shape}, {describe_devices(scenario, ' at')}"
    return [setup, f"network: {describe_network(scenario)}; {describe_exchange(scenario)}"]


def describe_training(scenario: Scenario) -> str:
    """Describe the optimizer, schedule and encodings in one line."""
    methods = f"optimizer: {_describe_method(scenario.optimizer)}; schedule: {_describe_method(scenario.schedule)}"
    return f"{methods}; wire: {_describe_wire(scenario)}"


def list_measurement_advice(scenarios: Iterable[Scenario]) -> list[str]:
    """Return the line on how to narrow the range, unless the user has given the speed of the GPUs."""
    if not any(is_estimated(scenario.compute) for scenario in scenarios):
        return []
    return ["GPU time is estimated. For a narrower range, add your speed on one site, as in --measured 52000tokens/s."]


def _describe_model(plan: RunEstimate) -> str:
    return f"{name_model(plan.scenario)} ({plan.scenario.workload.name}), {plan.parameters:,} parameters"


def _describe_batch(plan: RunEstimate) -> str:
    size, settings = f"{plan.counted[0]:,} {plan.counted[1]}", dict(plan.scenario.workload)
    if not {"batch", "context"} <= settings.keys():
        return size
    return f"{size} (workload.batch {settings['batch']}, workload.context {settings['context']})"


def _describe_method(method: Settings) -> str:
    values, given = dict(method), sorted(method.model_fields_set - {"name", "lr"})
    return " ".join([values["name"], *(f"{key}={value_label(values[key])}" for key in given)])


def _describe_wire(scenario: Scenario) -> str:
    given = scenario.wire.model_dump(exclude_none=True)
    compressed = {f"compression.{axis}": getattr(scenario.compression, axis) for axis in ("replicas", "shards")}
    given |= {key: method.describe_setting() for key, method in compressed.items() if method is not None}
    return ", ".join(f"{key} {value}" for key, value in given.items())


def _describe_overlap(scenario: Scenario) -> str:
    policy = describe_overlap(scenario)
    lost = scenario.compute.lost_share
    return policy if policy == "none" or not lost else f"{policy}, contention {lost:g}"
