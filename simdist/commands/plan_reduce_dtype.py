"""In which number format gradients are summed: what is usual, and what a step takes with the other one.

Usual is single precision, whatever the passes work in. torchtitan's ``mixed_precision_reduce`` is ``float32`` and takes
nothing else (pytorch/torchtitan@6404b93, torchtitan/config/job_config.py); it becomes the ``reduce_dtype`` of FSDP2's
``MixedPrecisionPolicy``, for the reduce-scatter over shards and the all-reduce over replicas. DDP under autocast keeps
parameters and gradients in float32 and sends them so; ``bf16_compress_hook`` is there for who asks for it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

from simdist.runs.estimate.core import Planned, plan
from simdist.scenario import Scenario
from simdist.scenario.loading import override

#: the codec that is usual, and the one that sends half of it
USUAL, HALF = "fp32", "bf16"
#: share of a step from which on the other format is planned, too
DECIDES = 0.05


def planner(scenarios: Iterable[Scenario]) -> Callable[[Scenario], Planned]:
    """Return what plans each of them: also with gradients in the other format, unless formats are compared already."""
    return plan if len({one.codecs["grads"] for one in scenarios}) > 1 else plan_both_ways


def plan_both_ways(scenario: Scenario) -> Planned:
    """Plan a scenario, and where its network decides also with gradients in the other format.

    Raises:
        InputError: as :func:`simdist.runs.estimate.core.plan`.
    """
    planned, own = plan(scenario), scenario.codecs["grads"]
    reduces = any(purpose == "grad_reduce" for purpose, _ in planned.sent)
    # half the bytes save no more than what is exposed, and twice the bytes add no more than all communication takes
    most = planned.split["exposed_comm_seconds"] + (planned.split["hidden_comm_seconds"] if own == HALF else 0)
    if own not in (USUAL, HALF) or not reduces or most < DECIDES * planned.step_seconds:
        return planned
    other = HALF if own == USUAL else USUAL
    return replace(planned, otherwise=(other, step_seconds(override(scenario, {"wire.grads": other}))))


def step_seconds(scenario: Scenario) -> float:
    """Return the seconds of a scenario's planned step."""
    return plan(scenario).step_seconds


def summed_in(scenario: Scenario) -> str:
    """Say in which format gradients are summed, and whether that is usual."""
    own = scenario.codecs["grads"]
    if own == USUAL:
        return f"summed in {own}, as torchtitan, FSDP2 and DDP do; wire.grads={HALF} sends half"
    return f"sent in {own}; usual is {USUAL} (torchtitan, FSDP2, DDP)"
