"""1-bit Adam compared with a dense reference and AdamW: messages, residuals and frozen state."""

from __future__ import annotations

from itertools import pairwise
from math import ceil
from typing import Any

import pytest
import torch
from pydantic import ValidationError
from torch import Tensor

from simdist._src.extras.catalog.optimizers.onebit_adam import OneBitAdam
from simdist._src.training.optimizers import Assignment, MeshShape
from simdist.program import Worker
from tests.reference_inputs import gradient
from tests.training.optimizers import references_compressed as judges
from tests.training.optimizers.harness import (
    DRIVERS,
    MESHES,
    Cohort,
    Coroutines,
    Driver,
    Gradient,
    Parameter,
    first_value,
    random_gradient,
    train,
)
from tests.training.optimizers.invariant_runs import EVERYWHERE
from tests.worker.codecs.catalogue import FIXED_LENGTH_NAMES

RANKS, WARMUP, SHAPE = 2, 2, (8, 4)

PARAMETERS = [
    Parameter("a", (10, 7)),
    Parameter("b", (10, 7)),
    Parameter("e", (9, 4), "embedding"),
    Parameter("v", (7,), "vector"),
    Parameter("w", (7,), "vector"),
]
GRADIENT = random_gradient(PARAMETERS)
STEPS = 6
REPLICATED = [mesh for mesh in MESHES if mesh.replicas > 1]


CODECS = {"sign(norm=l2)": judges.signs_l2, "sign": judges.signs, "fp64": lambda x: x}


def judged(rule: OneBitAdam, parameter: Parameter, mesh: MeshShape, gradient: Gradient = GRADIENT) -> Tensor:
    return judges.onebit_adam(
        first_value(parameter),
        [judges.per_replica(gradient, parameter.name, step, mesh) for step in range(STEPS)],
        CODECS[rule.codec],
        lr=rule.lr,
        weight_decay=rule.weight_decay if parameter.role == "matrix" else 0.0,
        betas=rule.betas,
        eps=rule.eps,
        warmup=rule.warmup_steps,
        shards=mesh.shards,
        bias_correction=rule.bias_correction,
    )


RULES = [
    OneBitAdam(lr=0.1, warmup_steps=2),
    OneBitAdam(lr=0.1, warmup_steps=1, weight_decay=0.2, betas=(0.8, 0.9), bias_correction=True),
    OneBitAdam(lr=0.1, warmup_steps=2, codec="sign"),
    OneBitAdam(lr=0.1, warmup_steps=3, codec="fp64", eps=1e-3),
]


@pytest.mark.slow
@pytest.mark.cover("values")
@pytest.mark.parametrize(("driver", "mesh"), EVERYWHERE, ids=str)
@pytest.mark.parametrize("rule", RULES, ids=lambda r: f"{r.codec} after {r.warmup_steps}")
def test_update_matches_the_dense_reference(driver: Driver, mesh: MeshShape, rule: OneBitAdam) -> None:
    for trained in train(driver, mesh, rule, PARAMETERS, GRADIENT, steps=STEPS).results:
        for parameter in PARAMETERS:
            expected = judged(rule, parameter, mesh)
            torch.testing.assert_close(trained.parameters[parameter.name], expected, rtol=0, atol=1e-10)


#: printed by DeepSpeed, run once by hand in float64 on these gradients:
#: github.com/deepspeedai/DeepSpeed at edaa7221267243c7be7fb49c5d5f5c4fb97b4641
DEEPSPEED = """
-2.742288 1.168108 0.7209771 0.8203896 -2.199397 -3.00601 2.329798 -2.744707
-2.477881 -2.750943 3.124627 -15.42099 -3.236351 -2.65289 -5.352465 2.76249
-1.432826 -2.744126 5.605263 2.681205 -3.857334 -2.145108 -2.3583 -5.305829
10.66805 -2.63864 -1.552989 1.191664 2.828983 2.926689 -1.994032 -18.77644
"""


@pytest.mark.external
@pytest.mark.parametrize("driver", DRIVERS, ids=lambda d: d.name)
def test_update_matches_deepspeed(driver: Driver) -> None:
    """Up to the scales, which travel in single precision here."""
    one = Parameter("x", SHAPE)
    found = train(
        driver,
        MeshShape(RANKS, 1),
        OneBitAdam(lr=0.1, warmup_steps=WARMUP),
        [one],
        lambda name, step, worker: gradient(SHAPE, step, worker),
        steps=STEPS,
    )
    moved = found.results[0].parameters["x"] - first_value(one)
    torch.testing.assert_close(
        moved.flatten(), torch.tensor([*map(float, DEEPSPEED.split())], dtype=torch.float64), rtol=2e-6, atol=2e-6
    )


def watched(mesh: MeshShape, rule: OneBitAdam, gradient: Gradient = GRADIENT) -> list[tuple[Tensor, Any]]:
    """(gradient, state) before every step, and the last state, of one matrix on a cohort."""
    seen: list[tuple[Tensor, Any]] = []

    def before(
        step: int, assignment: Assignment, x: Tensor, grad: Tensor, state: Any, worker: Worker
    ) -> tuple[Tensor, Tensor, Any]:
        seen.append((grad, state))
        return x, grad, state

    outcome = train(Cohort(), mesh, rule, PARAMETERS[:1], gradient, steps=STEPS, before=before)
    return [*seen, (torch.zeros(()), outcome.results[0].states[0])]


@pytest.mark.parametrize("mesh", REPLICATED, ids=str)
def test_applied_momentum_plus_residuals_equals_the_exact_sum(mesh: MeshShape) -> None:
    """Momenta that were used, with both kinds of error still owed, sum to the mean of those that should have been."""
    rule = OneBitAdam(lr=0.1, warmup_steps=2)
    seen = watched(mesh, rule)
    beta, wanted, used = rule.betas[0], torch.zeros(()), torch.zeros(())
    for (grad, state), (_, after) in pairwise(seen[2:]):
        wanted = wanted + (beta * state.mean + (1 - beta) * grad).mean(0)
        used = used + after.mean[0]
    last = seen[-1][1]
    assert last.error.any()
    assert last.sum_error.any()
    # owners' slices of this shard's rows, in order; fewer numbers at the end
    owed = last.sum_error.movedim(0, -2).flatten(-2)[..., : used[0].numel() // used.shape[1]]
    owed = owed.unflatten(-1, used.shape[-2:])
    torch.testing.assert_close(used + owed + last.error.mean(0), wanted, rtol=0, atol=1e-12)


@pytest.mark.parametrize("mesh", REPLICATED, ids=str)
def test_replicas_differ_only_in_their_residuals(mesh: MeshShape) -> None:
    last = watched(mesh, OneBitAdam(lr=0.1, warmup_steps=2))[-1][1]
    assert not torch.equal(last.error[0], last.error[1])
    for shared in (last.mean, last.square):
        assert all(torch.equal(one, shared[0]) for one in shared)


def length(parameter: Parameter, mesh: MeshShape) -> int:
    """Numbers of one worker, padding included."""
    return ceil(parameter.shape[0] / mesh.shards) * torch.Size(parameter.shape[1:]).numel()


@pytest.mark.slow
@pytest.mark.parametrize("driver", DRIVERS, ids=lambda d: d.name)
@pytest.mark.parametrize("mesh", [*MESHES, MeshShape(3, 1)], ids=str)
def test_bytes_are_dense_in_warmup_and_one_bit_afterwards(driver: Driver, mesh: MeshShape) -> None:
    n, counts = mesh.replicas, [length(p, mesh) for p in PARAMETERS]
    warm, cold = (
        train(driver, mesh, OneBitAdam(lr=0.1, warmup_steps=2), PARAMETERS, GRADIENT, steps=steps).sent(
            grads=4, packed=1
        )
        for steps in (2, 3)
    )
    assert warm == pytest.approx(2 * sum(2 * (n - 1) / n * 4 * d for d in counts))
    slices = [ceil(d / n) for d in counts]
    assert cold - warm == pytest.approx(sum(2 * (n - 1) * (ceil(d / 8) + 4) for d in slices))


def test_transfer_labels_identify_stage_and_direction() -> None:
    outcome = train(
        Coroutines(), MeshShape(2, 2), OneBitAdam(lr=0.1, warmup_steps=1), PARAMETERS[:1], GRADIENT, steps=2
    )
    mine = [(t.op, t.axis, t.tensor, t.wire) for t in outcome.transfers if t.purpose == "optimizer"]
    assert mine == [
        ("Reduce", "replicas", "a:gradient", "grads"),
        ("AllToAll", "replicas", "a:momentum", "packed"),
        ("AllGather", "replicas", "a:momentum:sum", "packed"),
    ]


def late(name: str, step: int, worker: int) -> Tensor:
    """Rows 2 to 5 have no gradient before step 4."""
    gradient = GRADIENT(name, step, worker)
    return torch.cat([gradient[:2], gradient[2:6] * (step >= 4), gradient[6:]])


@pytest.mark.parametrize("mesh", [MeshShape(1, 1), MeshShape(4, 1), MeshShape(2, 2)], ids=str)
def test_elements_without_warmup_gradient_stay_frozen(mesh: MeshShape) -> None:
    """And the others are where the judge brings them: nothing is remembered for those that stand."""
    rule = OneBitAdam(lr=0.1, warmup_steps=2, eps=1e-12, codec="sign", betas=(0.9, 0.95), bias_correction=True)
    (trained,) = train(Cohort(), mesh, rule, PARAMETERS[:1], late, steps=STEPS).results
    got, start = trained.parameters["a"], first_value(PARAMETERS[0])
    assert torch.equal(got[2:6], start[2:6])
    assert float((got - start).abs().max()) < 2 * STEPS * rule.lr
    torch.testing.assert_close(got, judged(rule, PARAMETERS[0], mesh, late), rtol=0, atol=1e-10)


@pytest.mark.slow
@pytest.mark.cover(8)
@pytest.mark.parametrize("codec", [name for name in FIXED_LENGTH_NAMES if name != "qsdp"])
def test_momentum_codecs_give_finite_results_equal_across_drivers(codec: str) -> None:
    """Not QSDP's lattice, which makes numbers of zeros (see its docstring)."""
    rule = OneBitAdam(lr=0.01, warmup_steps=2, codec=codec)
    one, other = (train(driver, MeshShape(2, 2), rule, PARAMETERS, GRADIENT, steps=4) for driver in DRIVERS)
    for trained in one.results:
        for parameter in PARAMETERS:
            value = trained.parameters[parameter.name]
            assert value.isfinite().all()
            torch.testing.assert_close(value, other.results[0].parameters[parameter.name], rtol=0, atol=1e-10)


def test_diagnostics_log_residual_norm_and_drift() -> None:
    rule, mesh = OneBitAdam(lr=0.1, warmup_steps=1), MeshShape(2, 2)
    outcome = train(Cohort(), mesh, rule, PARAMETERS, GRADIENT, steps=2, measure=True)
    first, second = outcome.observations[: len(PARAMETERS)], outcome.observations[len(PARAMETERS) :]
    assert [row["matrix"] for row in second] == [p.name for p in PARAMETERS]
    assert all(float(row["state_norm"]) == 0 for row in first)
    for i, parameter in enumerate(PARAMETERS[:2]):
        # replicas in front, then shards, of which each has its rows
        errors = outcome.results[0].states[0].error[..., i, :, :].flatten(1, 2)
        mean = errors.mean(0)
        assert float(second[i]["state_norm"]) == pytest.approx(float(mean.norm()), rel=1e-12), parameter.name
        spread = (errors - mean).square().sum((-2, -1)).mean().sqrt() / mean.norm()
        assert float(second[i]["state_drift"]) == pytest.approx(float(spread), rel=1e-12)


@pytest.mark.parametrize("given", [{}, {"warmup_steps": 0}, {"warmup_steps": 3, "codec": "sgin"}])
def test_invalid_settings_are_rejected(given: dict[str, Any]) -> None:
    with pytest.raises((ValidationError, ValueError), match=r"warmup_steps|sgin"):
        OneBitAdam(lr=0.1, **given)
