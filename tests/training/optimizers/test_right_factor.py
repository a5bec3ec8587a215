"""Right factors: dense references on every mesh, invariants and invalid settings."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

from simdist._src.training.optimizers import MeshShape
from simdist._src.training.optimizers.low_rank import left_factor
from simdist._src.training.optimizers.low_rank.right_factor import RIGHT_FACTORS
from simdist._src.training.optimizers.orth_dion import OrthDion
from simdist._src.training.optimizers.spectral import update_scale
from simdist.program.random import normal
from tests.training.optimizers import references
from tests.training.optimizers.harness import (
    MESHES,
    Cohort,
    Coroutines,
    Driver,
    Parameter,
    agrees,
    first_value,
    random_gradient,
    train,
)

PARAMETERS = [Parameter("a", (10, 7)), Parameter("b", (10, 7)), Parameter("d", (5, 9))]
A2A: dict[str, Any] = {"orthonormalization": "all_to_all"}
FAMILY: dict[str, dict[str, Any]] = {
    "qr_pos": {"beta": 0.8},
    "qr_pos of the code": {"error_feedback": "code", "beta": 0.3, "scale": "spectral"},
    "qr_pos one pass": {"gram_passes": 1, "weight_decay": 0.1},
    "colnorm": {"right_factor": "colnorm", "scale": "rank_comp"},
    "qr_raw": {"right_factor": "qr_raw"},
    "polar": {"right_factor": "polar"},
    "polar one pass": {"right_factor": "polar", "gram_passes": 1},
    "interp": {"right_factor": "interp", "tau": 0.4, "beta": 0.9},
    "interp to polar": {"right_factor": "interp", "tau": 1.0},
    "block": {"right_factor": "block_qr", "block": 2},
    "block, narrower last": {"right_factor": "block_qr", "block": 3, "gram_passes": 1},
    "block raw": {"right_factor": "block_qr", "block": 2, "signs": "raw"},
    "svd": {"right_factor": "exact_svd", "beta": 0.8},
    "svd by owners": {"right_factor": "exact_svd", "error_feedback": "code", "beta": 0.3, **A2A},
    "qr_pos auto": {"gram_passes": "auto"},
    "qr_pos by owners": {"scale": "spectral", **A2A},
    "polar by owners": {"right_factor": "polar", **A2A},
    "interp by owners": {"right_factor": "interp", "tau": 0.7, **A2A},
}


def rule_of(name: str, rank: int, **more: Any) -> OrthDion:
    return OrthDion(lr=0.05, rank=rank, **(FAMILY[name] | more))


@pytest.mark.slow
@pytest.mark.cover(18)
@pytest.mark.parametrize(
    ("driver", "mesh"),
    [*((Cohort(), mesh) for mesh in MESHES[:4]), (Coroutines(), MeshShape(2, 2))],
    ids=lambda value: getattr(value, "name", str(value)),
)
@pytest.mark.parametrize("rank", [2, 5])
@pytest.mark.parametrize("name", FAMILY)
def test_update_matches_the_dense_reference(driver: Driver, mesh: MeshShape, rank: int, name: str) -> None:
    """Rank 2 is compressed on replicas but for the oracle, rank 5 is not."""
    rule = rule_of(name, rank)

    def judge(parameter: Parameter, grads: list[Tensor]) -> Tensor:
        m, n = parameter.shape
        return references.orth_dion(
            first_value(parameter),
            grads,
            torch.linalg.qr(normal((m, rank), 0, f"V/{parameter.name}"))[0],
            lr=rule.lr,
            weight_decay=rule.weight_decay,
            scale=update_scale(rule.scale, m, n, rank),
            error_feedback=rule.error_feedback,
            beta=rule.beta,
            right_factor="exact_svd" if rule.right_factor == "exact_svd" else references.right_factor_of(rule),
        ).x

    agrees(judge, driver, mesh, rule, PARAMETERS, steps=4)


def test_every_registered_right_factor_is_covered() -> None:
    assert {OrthDion(lr=1, rank=1, **more).right_factor for more in FAMILY.values()} == set(RIGHT_FACTORS)


def inner(w: Tensor, v: Tensor) -> float:
    return float((w * v).sum())


def test_inner_product_increases_from_qr_to_polar_to_colnorm() -> None:
    """sum R_jj (qr_pos) <= ||W||_* (polar) <= sum ||w_j|| (colnorm), strictly for a Gaussian W."""
    for seed in range(5):
        w = normal((12, 5), seed, "w")
        qr, polar, columns = (inner(w, references.RIGHT[name](w)) for name in ("qr_pos", "polar", "colnorm"))
        assert qr < polar < columns
        assert polar == pytest.approx(float(torch.linalg.svdvals(w).sum()), rel=1e-12)


def observed(rule: OrthDion, mesh: MeshShape, steps: int = 3) -> list[dict[str, Any]]:
    parameters = [Parameter(f"p{i}", (20, 14)) for i in range(4)]
    outcome = train(Coroutines(), mesh, rule, parameters, random_gradient(parameters), steps, measure=True)
    return outcome.observations


@pytest.mark.slow
@pytest.mark.parametrize("mesh", [MeshShape(1, 1), MeshShape(2, 4)], ids=str)
@pytest.mark.parametrize(
    "name", ["qr_pos", "polar", "interp to polar", "svd", "qr_pos auto", "qr_pos by owners", "polar by owners"]
)
def test_orthonormal_factors_have_unit_norm_and_no_ascent_steps(mesh: MeshShape, name: str) -> None:
    for row in observed(rule_of(name, 6), mesh):
        assert float(row["nu"]) == pytest.approx(1, abs=1e-9)
        assert float(row["sign_fraction"]) == 0
        assert 0 < float(row["tracking_error"]) < 1
        assert 1 <= float(row["effective_rank"]) <= 6


def test_block_qr_norm_falls_with_block_size_and_raw_signs_ascend() -> None:
    """Smaller blocks have larger norms; only raw signs make ascent steps."""
    columns, small, large, whole = (
        sum(float(row["nu"]) for row in observed(OrthDion(lr=0.05, rank=8, **more), MeshShape(1, 2)))
        for more in (
            {"right_factor": "colnorm"},
            {"right_factor": "block_qr", "block": 2},
            {"right_factor": "block_qr", "block": 4},
            {"right_factor": "block_qr", "block": 8},
        )
    )
    assert columns > small > large > whole
    fixed, raw = (observed(rule_of("block", 8, signs=signs), MeshShape(1, 2)) for signs in ("fixed", "raw"))
    assert all(float(row["sign_fraction"]) == 0 for row in fixed)
    assert 0.3 < sum(float(row["sign_fraction"]) for row in raw) / len(raw) < 0.7


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["colnorm", "qr_raw", "polar", "interp", "block", "qr_pos by owners", "polar by owners"]
)
def test_the_tracked_subspace_does_not_depend_on_the_right_factor(name: str) -> None:
    """With lr = 0, span(V) is that of qr_pos at every step."""
    for steps in range(1, 4):
        spans = []
        for rule in (OrthDion(lr=0.05, rank=3, beta=0.9), rule_of(name, 3, beta=0.9)):
            outcome = train(
                Cohort(), MeshShape(1, 4), rule, PARAMETERS[:1], random_gradient(PARAMETERS), steps=steps, lr=0.0
            )
            v = outcome.results[0].states[0].basis[0, :, 0].flatten(0, 1)
            spans.append(v @ torch.linalg.pinv(v))
        torch.testing.assert_close(spans[0], spans[1], rtol=0, atol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in FAMILY if "svd" not in name and "raw" not in name])
def test_update_is_invariant_to_left_factor_signs(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    rule, mesh = rule_of(name, 4), MeshShape(1, 2)
    plain = train(Cohort(), mesh, rule, PARAMETERS[:2], random_gradient(PARAMETERS)).results[0]
    original, calls = left_factor.cholesky_qr, []

    def flipped(p: Tensor) -> Tensor:
        calls.append(1)
        return original(p) * torch.sign(normal((p.shape[-1],), len(calls), "flip"))

    monkeypatch.setattr(left_factor, "cholesky_qr", flipped)
    again = train(Cohort(), mesh, rule, PARAMETERS[:2], random_gradient(PARAMETERS)).results[0]
    assert len(calls) == 5
    for key, value in plain.parameters.items():
        torch.testing.assert_close(value, again.parameters[key], rtol=0, atol=1e-10)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"tau": 0.5}, "tau 0.5 .*qr_pos.*interp.*remove tau"),
        ({"right_factor": "colnorm", "gram_passes": 1}, "gram_passes 1 .*colnorm"),
        ({"right_factor": "qr_raw", "orthonormalization": "all_to_all"}, "got orthonormalization all_to_all with"),
        ({"right_factor": "polar", "block": 4}, "block 4 .*polar.*block_qr"),
        ({"signs": "raw"}, "signs raw .*qr_pos"),
        ({"right_factor": "interp"}, "interp without tau.*tau=0.5"),
        ({"right_factor": "block_qr"}, "block_qr without block.*block=8"),
        (A2A | {"gram_passes": 1}, "got gram_passes 1 with orthonormalization all_to_all"),
        ({"right_factor": "block_qr", "block": 2, "signs": "raw", "gram_passes": 1}, "gram_passes 1 with signs raw"),
        ({"right_factor": "interp", "tau": 1.5}, "from 0 to 1"),
        ({"name": "dion"}, "orth_dion"),
    ],
)
def test_unused_or_invalid_settings_are_rejected(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        OrthDion(lr=0.1, rank=2, **settings)
