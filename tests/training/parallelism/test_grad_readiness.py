"""Gradient readiness metadata of recorded reductions, and the reductions that have none."""

from __future__ import annotations

import pytest

from simdist._src.base.compute_types import GradientReadiness
from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.models.workload import ParamSpec, Unit
from simdist._src.training.parallelism.layout import gradients_in_ready_order
from tests.clock.timing.recorded_steps import SETUPS, Setup, recorded

MATRIX, BIAS = ParamSpec("w", (5, 3), "matrix"), ParamSpec("b", (5,), "vector")


def test_nobody_measured_them() -> None:
    """The last parameter comes first, after its share of all numbers."""
    unit = Unit("u", (MATRIX, BIAS, ParamSpec("frozen", (9,), "vector", trained=False)), 1.0, 2.0)
    assert gradients_in_ready_order(unit, {"w", "b"}, registered=True) == (
        GradientReadiness(5, 0.25),
        GradientReadiness(15, 1.0),
    )
    assert gradients_in_ready_order(unit, {"w"}, registered=True) == (GradientReadiness(15, 1.0),)


def test_what_was_measured_counts() -> None:
    measured = (((0,), GradientReadiness(15, 0.5, registered=1)), ((1,), GradientReadiness(5, 0.75, 1, registered=2)))
    unit = Unit("u", (MATRIX, BIAS), 1.0, 2.0, gradients=measured)
    assert gradients_in_ready_order(unit, {"w", "b"}, registered=True) == tuple(one for _, one in measured)
    assert gradients_in_ready_order(unit, {"b"}, registered=False) == (GradientReadiness(5, 0.75, 1),)


def reductions(setup: str) -> list[CollectiveOp]:
    return [op for wave in recorded(setup) for op in wave if isinstance(op, CollectiveOp)]


def test_gradients_are_all_that_a_plain_reduction_over_replicas_sends() -> None:
    ops = [op for op in reductions("ddp 4x1 adamw") if op.purpose == "grad_reduce"]
    assert len(ops) == 3
    for op in ops:
        assert op.payload_bytes == op.number_bytes * sum(gradient.numbers for gradient in op.gradients)


@pytest.mark.slow
@pytest.mark.cover(7)
@pytest.mark.parametrize("name", [name for name in SETUPS if name != "ddp 4x1 adamw"])
def test_other_reductions_stay_whole(name: str) -> None:
    """Sharded, compressed, or averaged together after the backward pass."""
    assert all(not op.gradients for op in reductions(name))


@pytest.mark.slow
@pytest.mark.parametrize(("codec", "collectives"), [("bf16", 1), ("topk(fraction=0.1)", 1), ("int8", 2)])
def test_what_a_codec_sends_in_several_collectives_stays_whole(
    codec: str, collectives: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(SETUPS, codec, Setup((4, 1), more={"wire": {"grads": codec}}))
    ops = [op for op in reductions(codec) if op.purpose == "grad_reduce"]
    assert len(ops) == 3 * collectives
    # bytes of a number are those before it is encoded
    assert {(bool(op.gradients), op.number_bytes) for op in ops} == {(True, 4) if collectives == 1 else (False, 0)}
