"""The automatic settings of ``engine``: whether workers are stacked, and whether their passes are compiled.

A run resolves them once, and stores the result in its ``scenario.yaml``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from simdist._src.runs.builders import assign_actor_blocks
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.stacking import can_stack, is_stacking_worthwhile, skips_independently
from simdist._src.runs.streaming_choice import explain_whole_model
from simdist._src.training.schedules import Job

#: What compiling saved in a step of decoders with 17M to 324M parameters on an H200: seconds, and seconds per FLOP.
_SAVED_SECONDS = 5e-3
_SAVED_SECONDS_PER_FLOP = 1e-15
#: Passes are compiled if that saves this many seconds, which allows for the compiler's own time.
_COMPILE_SECONDS = 60


def choose_engine(scenario: Scenario, job: Job) -> dict[str, Any]:
    """Return the values of the settings of ``engine`` that are left to simdist."""
    engine = scenario.engine
    choices: dict[str, Any] = {}
    if engine.name == "auto":
        choices["name"] = "stacked" if _prefers_stacking(scenario, job) else "inline"
        if choices["name"] == "stacked" and engine.threads is None:
            choices["threads"] = 1  # as on the inline engine, so that the bits do not depend on the number of cores
    if engine.block == "auto":
        # On a CPU, actors keep the bits of the inline engine.
        stacks = engine.name == "ray" and engine.device == "cuda" and _prefers_stacking(scenario, job)
        choices["block"] = "stacked" if stacks else "inline"
    if engine.compile is None and engine.device == "cuda":
        choices["compile"] = not engine.deterministic and _estimate_saved_seconds(scenario, job) >= _COMPILE_SECONDS
    return choices


def recall_engine(scenario: Scenario, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Like :func:`choose_engine`, with the values from the ``stored`` section of the run that ``scenario`` resumes."""
    engine = scenario.engine
    choices: dict[str, Any] = {}
    if engine.name == "auto" and stored.get("name") in ("inline", "stacked"):
        choices = {"name": stored["name"], "threads": engine.threads or stored.get("threads")}
    if engine.name == stored.get("name") == "ray" and engine.block == "auto":
        choices["block"] = stored.get("block", "inline")
    if engine.compile is None and engine.device == stored.get("device") == "cuda":
        choices["compile"] = stored.get("compile") or False
    return choices


def set_engine(scenario: Scenario, choices: Mapping[str, Any]) -> Scenario:
    """Return ``scenario`` with the results of :func:`choose_engine` or :func:`recall_engine`."""
    return scenario.model_copy(update={"engine": scenario.engine.model_copy(update=choices)}) if choices else scenario


def _prefers_stacking(scenario: Scenario, job: Job) -> bool:
    if scenario.engine.streaming or skips_independently(scenario, job.precision.loss_scale is not None):
        return False
    if scenario.engine.device == "cpu":
        return is_stacking_worthwhile(scenario, job.task)
    if scenario.engine.name == "ray":
        # A model that must be streamed does not fit whole, as stacked workers would hold it.
        workers = max(map(len, assign_actor_blocks(scenario)))
        if explain_whole_model(scenario, job, workers) is None:
            return False
    return can_stack(scenario)


def _estimate_saved_seconds(scenario: Scenario, job: Job) -> float:
    flops = scenario.workers * job.accumulate * sum(unit.forward_flops + unit.backward_flops for unit in job.task.units)
    return scenario.steps * (_SAVED_SECONDS + _SAVED_SECONDS_PER_FLOP * flops)
