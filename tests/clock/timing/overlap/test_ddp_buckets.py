"""DDP buckets within units: boundaries match PyTorch's reducer, and timelines match hand-computed ones."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch._C._distributed_c10d import _compute_bucket_assignment_by_size as torch_buckets

from simdist._src.base.compute_types import GradientReadiness
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, StepOps, WaveOps
from simdist._src.clock.timing.overlap import DDP
from tests.clock.timing.overlap.test_overlap import simulator
from tests.clock.timing.overlap.test_overlap_examples import SECOND, hand_pricer, spans
from tests.clock.timing.recorded_steps import SETUPS, recorded

HALF_AND_HALF = DDP(first_bucket=SECOND, bucket=SECOND)


def backward(unit: str, seconds: float = 1.0) -> WaveOps:
    return (ComputeOp(seconds, purpose="backward", tensor=unit),)


def reduction(unit: str, gradients: Sequence[GradientReadiness], sent_of_four: int = 4) -> WaveOps:
    """An all-reduce of float32 gradients, of whose 4 bytes a number so many are sent."""
    size = sent_of_four * sum(gradient.numbers for gradient in gradients)
    op = CollectiveOp("all_reduce", "replicas", "grad_reduce", unit, "fp32", size)
    return (replace(op, gradients=tuple(gradients), number_bytes=4),)


def payloads(policy: DDP, step: StepOps) -> list[int]:
    return [task.payload_bytes for task in policy.graph(step).tasks if task.collective is not None]


@pytest.mark.slow
@pytest.mark.external
@settings(max_examples=100)
@given(
    units=st.lists(st.lists(st.integers(1, 64), min_size=1, max_size=6), min_size=1, max_size=5),
    first=st.integers(1, 300),
    limit=st.integers(1, 600),
    sent=st.integers(1, 4),
)
def test_units_are_cut_where_pytorch_cuts_them(units: list[list[int]], first: int, limit: int, sent: int) -> None:
    """By bytes as they are computed, whatever a codec makes of them."""
    step: list[WaveOps] = []
    for name, sizes in enumerate(units):
        gradients = [GradientReadiness(size, (place + 1) / len(sizes)) for place, size in enumerate(sizes)]
        step += [backward(f"{name}"), reduction(f"{name}", gradients, sent)]
    sizes = [size for unit in units for size in unit]
    expected, _ = torch_buckets([torch.empty(size) for size in sizes], [first, limit], [False] * len(sizes))
    found = payloads(DDP(first_bucket=first, bucket=limit), tuple(step))
    assert found == [sent * sum(sizes[place] for place in bucket) for bucket in expected]


def test_a_bucket_leaves_in_the_middle_of_a_unit() -> None:
    """A pass of 4 s whose two gradients, of 2 s each, are complete after 2 s and 4 s."""
    step = (backward("a", 4), reduction("a", [GradientReadiness(500, 0.5), GradientReadiness(500, 1.0)]))
    timing = hand_pricer(HALF_AND_HALF, (2, 1)).simulate(step)
    assert spans(timing) == {"backward a": (0, 4), "all_reduce a": (2, 6)}
    assert (timing.compute_seconds, timing.hidden_comm_seconds) == pytest.approx((4, 2))
    whole = tuple(tuple(replace(op, gradients=()) if isinstance(op, CollectiveOp) else op for op in w) for w in step)
    assert hand_pricer(HALF_AND_HALF, (2, 1)).simulate(whole).duration == pytest.approx(8)


def test_a_root_whose_pass_is_in_two_has_gradients_first_and_last() -> None:
    """Its reduction is recorded after its last pass; the head's part of it leaves after the first."""
    head, inlet = GradientReadiness(250, passes_left=1), GradientReadiness(250)
    step = (
        *(backward("root"), backward("a"), reduction("a", [GradientReadiness(250)])),
        *(backward("root"), reduction("root", [head, inlet])),
    )
    timing = hand_pricer(HALF_AND_HALF, (2, 1)).simulate(step)
    assert timing.waves[2] == (pytest.approx((2, 3)),)
    assert timing.waves[4] == (pytest.approx((1, 4)),)
    assert timing.duration == pytest.approx(4)


def test_gradients_of_an_earlier_micro_batch_are_not_meant() -> None:
    """Only the last micro-batch's pass completes them, also where a unit is said to have more passes than it has."""
    forward = (ComputeOp(1.0, purpose="forward", tensor="a"),)
    micro = (forward, backward("a"))
    timing = hand_pricer(HALF_AND_HALF, (2, 1)).simulate(
        (*micro, *micro, reduction("a", [GradientReadiness(250, 0.5, 1)]))
    )
    assert timing.waves[4] == (pytest.approx((3.5, 4.5)),)


def test_the_next_micro_batch_waits_for_all_buckets() -> None:
    """Where every micro-batch is reduced, as DDP's backward pass ends when its buckets have arrived."""
    forward = (ComputeOp(1.0, purpose="forward", tensor="a"),)
    micro = (forward, backward("a"), reduction("a", [GradientReadiness(250)]))
    assert hand_pricer(DDP(), (2, 1)).simulate((*micro, *micro)).duration == pytest.approx(6)


def test_what_is_computed_again_comes_before_the_gradients() -> None:
    """Activation checkpointing: a pass of 1 s forward and 2 s back, after half of which a gradient is complete."""
    again = (ComputeOp(1.0, purpose="forward", tensor="a"), ComputeOp(2.0, purpose="backward", tensor="a"))
    step = (again, reduction("a", [GradientReadiness(250, 0.0), GradientReadiness(250, 0.5)]))
    assert hand_pricer(HALF_AND_HALF, (2, 1)).simulate(step).waves[1] == (pytest.approx((1, 3)),)


def test_a_ledger_row_spans_all_buckets_that_carry_some_of_it() -> None:
    step = recorded("ddp 4x1 adamw")
    policy, mesh = DDP(first_bucket=1, bucket=1), SETUPS["ddp 4x1 adamw"].mesh
    timing = simulator(policy, mesh).simulate(step)
    assert len(payloads(policy, step)) > 15  # of three units
    for wave, ops in enumerate(step):
        for item, op in enumerate(ops):
            if isinstance(op, CollectiveOp) and op.gradients:
                tasks = [number for number, task in enumerate(timing.graph.tasks) if (wave, item) in task.places]
                assert timing.waves[wave][item] == (timing.begin[tasks].min(), timing.end[tasks].max())


def test_connections_rest_before_the_first_bucket_only() -> None:
    gradients = [GradientReadiness(250, 0.5), GradientReadiness(250)]
    tasks = HALF_AND_HALF.graph((backward("a"), reduction("a", gradients))).tasks
    assert [task.first for task in tasks if task.collective is not None] == [True, False]
