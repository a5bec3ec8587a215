"""``overlap.buckets: auto`` in a real job, which keeps one number from its first step on."""

from __future__ import annotations

from pathlib import Path

from simdist._src.base.errors import InputError
from simdist._src.base.files.folder_format import read_json_or_empty
from simdist._src.clock.timing.overlap.bucket_choice import BUCKETS_KEY, chooses_buckets
from simdist._src.clock.timing.overlap.dataflow import MAX_AUTO_BUCKETS
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override


def sends_buckets(scenario: Scenario) -> bool:
    """Return whether a scenario's real job divides the messages between its replicas into buckets."""
    syncs_every_step = scenario.mesh.replicas > 1 and not scenario.schedule.differs
    return syncs_every_step and scenario.overlap.overlaps_updates and scenario.clip_grad_norm is None


def resolve_buckets(scenario: Scenario, folder: Path | None = None) -> tuple[Scenario, str]:
    """Return the scenario with the number that it takes in place of ``auto``, and a sentence on that number, if any.

    Args:
        folder: the scenario's run folder, whose number is used if the scenario cannot be planned.
    """
    if not (chooses_buckets(scenario.overlap) and sends_buckets(scenario)):
        return scenario, ""
    try:
        # A trainer's environment may lack the planner's requirements.
        from simdist._src.extras.planner.job_buckets import plan_buckets

        buckets = plan_buckets(scenario) or 1
        reason = "the fastest for the scenario's model and network"
    except (InputError, ModuleNotFoundError) as error:
        stored = folder and read_json_or_empty(folder / "summary.json").get("buckets")
        buckets = stored or MAX_AUTO_BUCKETS
        failure = f"the most, because the scenario cannot be planned: {str(error).partition(';')[0]}"
        reason = "as the run did" if stored else f"{failure}; set the number that its run prints"
    return override(scenario, {BUCKETS_KEY: buckets}), f"{BUCKETS_KEY}=auto takes {buckets}, {reason}"
