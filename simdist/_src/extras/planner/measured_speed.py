"""The calibration of a plan by a step that was timed on one site."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.clock.network.builtin_topologies.rail_optimised import RailOptimised
from simdist._src.extras.planner.core import RunEstimate, SimulatorCache, plan
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.extras.planner.retiming import retime_step
from simdist._src.runs.batch_split import reset_shares
from simdist._src.runs.measured_step import Calibration, MeasuredStep, calibrate, check_scalable
from simdist._src.runs.one_site import build_one_site_overrides
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import FAST_CLUSTER


def calibrate_plan(scenario: Scenario, measured: MeasuredStep) -> Calibration:
    """Return the scale of the passes at which the plan of the measured setup takes the measured time.

    That setup is one site of ``scenario`` with the same batch per worker and optimizer, and with gradients averaged in
    every step. ``measured.settings`` change it.

    Raises:
        InputError: if the setup is invalid, or cannot be as fast as was measured.
    """
    check_scalable(scenario.compute)
    simulators = SimulatorCache()
    estimate = plan(_build_measured_setup(scenario, measured.settings), simulators)

    def simulate(scale: float) -> float:
        scaled = override(estimate.scenario, {"compute.scale": scale})
        return retime_step(estimate, scaled, simulators.get_shared(estimate.scenario))

    seconds = measured.to_seconds(estimate.global_batch, estimate.scenario.workers)
    return calibrate(simulate, seconds, _describe_setup(estimate))


def _build_measured_setup(scenario: Scenario, settings: Mapping[str, Any]) -> Scenario:
    setup = override(scenario, {"losses": None, **reset_shares(scenario)})
    with suppress(InputError):  # the optimizer may need its schedule
        setup = vary_scenario(setup, {"schedule": "every_step", "compression": {}})
    # A cluster with a fast link per GPU is one site, however many servers it has.
    if not isinstance(setup.network, RailOptimised):
        setup = override(setup, build_one_site_overrides(setup) or {})
        if any(key.startswith("mesh") or key == "compute.device" for key in settings):
            device = {"compute.device": setup.compute.device, "compute.groups": [], "compute.speeds": {}}
            setup = override(setup, {"network": FAST_CLUSTER, **device})
    return vary_scenario(setup, settings)


def _describe_setup(estimate: RunEstimate) -> str:
    scenario = estimate.scenario
    facts = [
        str(scenario.mesh.shape),
        f"{estimate.global_batch:,} {estimate.counted[1]}",
        f"accumulate {scenario.accumulate}",
        f"{scenario.activation_checkpointing.replace('none', 'no')} checkpointing",
        scenario.optimizer.name,
    ]
    if not estimate.memory.fits():
        facts.append("which does not fit in memory")
    return f"{scenario.workers}x{scenario.compute.device} ({', '.join(facts)})"
