"""Comparison of fp32 and bf16 gradient reduction for ``simdist plan``.

Gradients are normally reduced in float32, whatever the compute dtype. torchtitan's ``mixed_precision_reduce`` accepts
only ``float32`` (pytorch/torchtitan@6404b93, torchtitan/config/job_config.py). It becomes the ``reduce_dtype`` of
FSDP2's ``MixedPrecisionPolicy``, which applies to the reduce-scatter over shards and the all-reduce over replicas. DDP
under autocast keeps and sends gradients in float32, unless ``bf16_compress_hook`` is registered.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from simdist._src.extras.planner.core import RunEstimate, SimulatorCache, estimate_step_seconds, plan
from simdist._src.extras.planner.lazy_fields import replace_lazily
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.loading import override

#: The standard gradient codec and its half-size alternative.
STANDARD_CODEC, HALF_SIZE_CODEC = "fp32", "bf16"
#: The alternative is estimated only if it could change the step time by at least this fraction.
MIN_STEP_FRACTION = 0.05


def planner(scenarios: Iterable[Scenario]) -> Callable[[Scenario, SimulatorCache], RunEstimate]:
    """Return the function that estimates each of the scenarios.

    It also reports the step time with gradients reduced in bf16 instead of fp32, or the reverse, unless the scenarios
    already differ in that dtype.
    """
    codecs = {scenario.codecs["grads"] for scenario in scenarios}
    return plan if len(codecs) > 1 else plan_with_both_dtypes


def plan_with_both_dtypes(scenario: Scenario, simulators: SimulatorCache | None = None) -> RunEstimate:
    """Estimate a scenario, plus its step time with fp32 and bf16 gradient reduction swapped if that could matter.

    Raises:
        InputError: see :func:`simdist._src.extras.planner.core.plan`.
    """
    simulators = simulators or SimulatorCache()
    planned = plan(scenario, simulators)
    codec = scenario.codecs["grads"]
    reduces = any(purpose == "grad_reduce" for purpose, _ in planned.sent)
    # Halving the bytes saves at most the exposed time, and doubling them adds at most the total communication time.
    max_change = planned.split["exposed_comm_seconds"] + (
        planned.split["hidden_comm_seconds"] if codec == HALF_SIZE_CODEC else 0
    )
    if (
        codec not in (STANDARD_CODEC, HALF_SIZE_CODEC)
        or not reduces
        or max_change < MIN_STEP_FRACTION * planned.step_seconds
    ):
        return planned
    other = HALF_SIZE_CODEC if codec == STANDARD_CODEC else STANDARD_CODEC
    seconds = estimate_step_seconds(override(scenario, {"wire.grads": other}), simulators)
    return replace_lazily(planned, otherwise=(other, seconds))


def describe_reduce_dtype(scenario: Scenario) -> str:
    """Describe the dtype of gradient reductions and how it compares with common practice."""
    codec = scenario.codecs["grads"]
    if codec == STANDARD_CODEC:
        return f"reduced in {codec}, as in torchtitan, FSDP2 and DDP; wire.grads={HALF_SIZE_CODEC} halves the bytes"
    return f"sent in {codec}; torchtitan, FSDP2 and DDP normally use {STANDARD_CODEC}"
