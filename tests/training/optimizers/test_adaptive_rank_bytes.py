"""Adaptive-rank optimizers: bytes sent as a function of rank, and degenerate inputs."""

from __future__ import annotations

from math import ceil
from typing import Any

import pytest
import torch

from simdist._src.extras.catalog.optimizers.ada_orth_dion import AdaOrthDion
from simdist._src.extras.catalog.optimizers.adadion import AdaDionV1, AdaDionV2
from simdist._src.extras.catalog.optimizers.adadion_v3 import AdaDionV3
from simdist._src.training.optimizers import MeshShape, stacks
from simdist._src.training.optimizers.low_rank.adaptive_rank import AdaptiveRankOptimizer
from simdist.errors import InputError
from simdist.program.random import normal
from tests.training.optimizers import references_adaptive as judges
from tests.training.optimizers.harness import (
    Cohort,
    Coroutines,
    Outcome,
    Parameter,
    first_value,
    mean_gradient,
    random_gradient,
    train,
)
from tests.training.optimizers.test_adaptive_rank import PARAMETERS, SMALL, STEPS, gradient, traces

FACTORS, STATISTICS = 2, 4  # bytes a number: bf16 factors, fp32 statistics
RULES: dict[str, AdaptiveRankOptimizer] = {
    "gram": AdaOrthDion(lr=0.05, rank=3, beta=0.3, **SMALL),
    "all_to_all": AdaOrthDion(lr=0.05, rank=3, orthonormalization="all_to_all", beta=0.3, **SMALL),
    "adadion_v1": AdaDionV1(lr=0.05, rank=4, mu=0.1, gamma=1.1, error_target=0.6, **SMALL),
    "adadion_v2": AdaDionV2(lr=0.05, mu=0.2, gamma=1.2, rank_fraction=0.6, **SMALL),
    "adadion_v3": AdaDionV3(lr=0.05, rank=6, gamma=1.05, **SMALL),
    "unlimited": AdaDionV3(lr=0.05, rank=6, gamma=1.05, buffer_limit=None, align_modes=True, **SMALL),
}


def ring(k: int) -> float:
    return (k - 1) / k


def formula(rule: AdaptiveRankOptimizer, mesh: MeshShape, shape: tuple[int, int], count: int, k: int) -> float:
    """Bytes of one step of a stack of ``count`` matrices at width k, from the rules' docstrings."""
    (m, n), f, r = shape, mesh.shards, mesh.replicas
    rows = ceil(m / f)
    factors = r > 1 and rule.replica_sync == "factors"
    modes, limited = isinstance(rule, AdaDionV3), isinstance(rule, AdaDionV3) and rule.buffer_limit is not None
    # numbers that all shards sum: the right factor's, the quality control's, the modes', the limit's
    statistics = {"gram": 2 * k * k, "all_to_all": k}.get(getattr(rule, "orthonormalization", ""), k)
    per_matrix = 2 * rule.quality_control + 2 * limited
    sent = 2 * ring(f) * (statistics + 2 * k * modes + per_matrix) * STATISTICS
    if getattr(rule, "orthonormalization", "") == "all_to_all":
        sent += 2 * ring(f) * rows * k * FACTORS
    sent += 2 * ring(f) * n * k * FACTORS
    crossing = 0.0
    if f == 1:
        crossing = (2 * ring(r) * (m + n) if factors else ring(r) * n) * k * FACTORS
        if factors:  # the replicas divide the elements of P evenly
            crossing += 2 * ring(r) * (-count * n * k % r) / count * FACTORS
    elif factors:
        piece = n * k / f if count % f == 0 else ceil(n * k / f)
        crossing = 2 * ring(r) * (piece + rows * k) * FACTORS
        if count % f:  # slices are reduce-scattered in place of whole matrices, and then sent to the owners
            sent += ring(f) * (f * piece + piece - n * k) * FACTORS
    if factors:
        crossing += 2 * ring(r) * (rows * k * modes * FACTORS + per_matrix * STATISTICS)
    return count * (sent + crossing)


@pytest.mark.slow
@pytest.mark.cover("values")
@pytest.mark.parametrize(
    ("mesh", "replica_sync", "wire_form"),
    [
        (MeshShape(1, 1), "factors", "active"),
        (MeshShape(1, 4), "factors", "active"),
        (MeshShape(4, 1), "factors", "pad_to_cap"),
        (MeshShape(4, 1), "gradients", "active"),
        (MeshShape(2, 3), "factors", "active"),
        (MeshShape(2, 3), "gradients", "pad_to_cap"),
    ],
    ids=str,
)
@pytest.mark.parametrize("name", RULES)
def test_bytes_follow_the_logged_ranks(mesh: MeshShape, name: str, wire_form: str, replica_sync: str) -> None:
    rule = RULES[name].model_copy(update={"wire_form": wire_form, "replica_sync": replica_sync})
    outcome = train(Cohort(), mesh, rule, PARAMETERS, gradient, steps=STEPS, measure=True)
    ranks, total, varied = traces(outcome), 0.0, False
    for shape, names in (((13, 9), "abc"), ((7, 10), "d")):
        widths = [max(ranks[name][t] for name in names) for t in range(STEPS)]
        varied |= len(set(widths)) > 1
        if wire_form == "pad_to_cap":
            assert max(widths) <= rule.rank_cap(shape)
            widths = [rule.rank_cap(shape)] * STEPS
        total += sum(formula(rule, mesh, shape, len(names), k) for k in widths)
    assert varied
    assert outcome.sent(factors=FACTORS, statistics=STATISTICS) == pytest.approx(total, rel=1e-12)


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize("name", RULES)
def test_both_wire_forms_give_the_same_values(name: str) -> None:
    active, padded = (
        train(Coroutines(), MeshShape(2, 2), rule, PARAMETERS, gradient, steps=STEPS)
        for rule in (RULES[name], RULES[name].model_copy(update={"wire_form": "pad_to_cap"}))
    )
    for one, other in zip(active.results, padded.results, strict=True):
        for parameter, value in one.parameters.items():
            torch.testing.assert_close(value, other.parameters[parameter], rtol=0, atol=1e-10)
        for state, wide in zip(one.states, other.states, strict=True):
            assert torch.equal(state.rank, wide.rank)
            assert state.basis.shape[-1] <= wide.basis.shape[-1]


@pytest.mark.slow
@pytest.mark.cover(3)
@pytest.mark.parametrize(
    "settings",
    [
        {"right_factor": "polar"},
        {"right_factor": "interp", "tau": 0.5},
        {"right_factor": "block_qr", "block": 2},
        {"right_factor": "qr_raw"},
        {"right_factor": "polar", "orthonormalization": "all_to_all"},
        {"gram_passes": "auto"},
    ],
    ids=str,
)
def test_right_factors_ignore_padding_columns(settings: dict[str, Any]) -> None:
    active, padded = (
        train(
            Cohort(),
            MeshShape(2, 2),
            AdaOrthDion(lr=0.05, rank=3, beta=0.3, wire_form=form, **settings, **SMALL),
            PARAMETERS,
            gradient,
            steps=STEPS,
            measure=True,
        )
        for form in ("active", "pad_to_cap")
    )
    assert traces(active) == traces(padded)
    for name, value in active.results[0].parameters.items():
        torch.testing.assert_close(value, padded.results[0].parameters[name], rtol=0, atol=1e-10)
    assert not any(t.tensor.endswith("gram again") for t in padded.transfers), "zero columns are no dependent ones"


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize("name", ["gram", "unlimited"])
@pytest.mark.parametrize("left_factor", ["rcqr", "cqr"])
def test_left_factors_ignore_padding_columns(name: str, left_factor: str) -> None:
    """As many columns of zeros as there are, U Vbar^T is Householder's; V3 pairs modes whatever their signs."""
    # one step of warm-up: cqr's own path is taken too
    other = RULES[name].model_copy(update={"left_factor": left_factor, "wire_form": "pad_to_cap", "cqr_warmup": 1})
    one, two = (
        train(Cohort(), MeshShape(2, 2), rule, PARAMETERS, gradient, steps=STEPS, measure=True)
        for rule in (RULES[name], other)
    )
    assert traces(one) == traces(two)
    for parameter, value in one.results[0].parameters.items():
        torch.testing.assert_close(value, two.results[0].parameters[parameter], rtol=0, atol=1e-8)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gram", "adadion_v2", "unlimited"])
def test_cleared_own_changes_buffers_but_not_parameters(name: str) -> None:
    """What compressed replicas clear of their own is, on average, what they clear of the average."""
    rule = RULES[name].model_copy(update={"replica_sync": "factors"})
    own = rule.model_copy(update={"cleared": "own"})
    one, two = (train(Cohort(), MeshShape(2, 2), r, PARAMETERS, gradient, steps=STEPS).results[0] for r in (rule, own))
    for parameter, value in one.parameters.items():
        torch.testing.assert_close(value, two.parameters[parameter], rtol=0, atol=1e-10)
    assert (one.states[0].buffer - two.states[0].buffer).norm() > 0.01


def test_active_wire_form_sends_fewer_bytes_than_pad_to_cap() -> None:
    """V2's FSDP path at its defaults but for the size: a first rank of a quarter, a cap of 0.7."""

    def run(wire_form: str) -> Outcome:
        rule = AdaDionV2(lr=0.05, gamma=1.0, rank_min=1, rank_multiple=1, wire_form=wire_form)
        return train(Cohort(), MeshShape(1, 4), rule, PARAMETERS, gradient, steps=3)

    active, padded = (run(form).sent(factors=2, statistics=4) for form in ("active", "pad_to_cap"))
    fixed = 3 * sum(
        formula(RULES["adadion_v2"], MeshShape(1, 4), shape, count, k)
        for shape, count, k in (((13, 9), 3, 7), ((7, 10), 1, 5))
    )
    assert padded == pytest.approx(fixed)
    assert active < 0.6 * padded


def test_replicas_exchange_factors_where_they_are_smaller_at_the_cap() -> None:
    mesh = MeshShape(2, 4)
    assert not AdaOrthDion(lr=0.1).syncs_replicas((768, 768), mesh), "0.7 of a square is too much"
    assert AdaOrthDion(lr=0.1, rank_max_fraction=0.49).syncs_replicas((768, 768), mesh)
    assert AdaOrthDion(lr=0.1, replica_sync="factors").syncs_replicas((768, 768), mesh)
    assert not AdaOrthDion(lr=0.1, replica_sync="gradients", rank_max=4).syncs_replicas((768, 768), mesh)
    assert not AdaOrthDion(lr=0.1, replica_sync="factors").syncs_replicas((768, 768), MeshShape(1, 8))
    assert not AdaDionV3(lr=0.1).syncs_replicas((2, 1000), mesh), "a cap that is the whole matrix"


def test_initial_rank_follows_rank_or_rank_fraction() -> None:
    assert AdaOrthDion(lr=0.1).low_rank((30, 40)) == 8, "a quarter, rounded up"
    assert AdaOrthDion(lr=0.1, rank=64).low_rank((30, 40)) == 21, "cut to r_cap"
    assert AdaDionV1(lr=0.1).low_rank((300, 400)) == 64
    assert AdaDionV1(lr=0.1, rank_fraction=0.5).low_rank((300, 400)) == 150
    assert AdaDionV3(lr=0.1).low_rank((30, 40)) == 30
    again = AdaDionV1.model_validate(AdaDionV1(lr=0.1, rank_fraction=0.5).model_dump())
    assert again.rank is None
    with pytest.raises(ValueError, match=r"both .*rank_fraction"):
        AdaOrthDion(lr=0.1, rank=3, rank_fraction=0.5)
    assert stacks(AdaDionV1(lr=0.1), PARAMETERS, MeshShape(1, 2)), "a first rank above the matrix is cut, not refused"


def test_exact_svd_right_factor_is_rejected() -> None:
    with pytest.raises((ValueError, InputError), match=r"exact_svd.*right_factor=qr_pos"):
        AdaOrthDion(lr=0.1, right_factor="exact_svd")


def test_default_rank_controller_matches_the_dense_reference() -> None:
    """With nothing scaled down: V2's constants against the judge's, and a cap that is no multiple of eight."""
    parameters = [Parameter("a", (90, 100))]
    random = random_gradient(parameters)
    outcome = train(Cohort(), MeshShape(1, 2), AdaDionV2(lr=0.01, gamma=2.0), parameters, random, steps=9, measure=True)
    grads = [[mean_gradient(random, MeshShape(1, 2))("a", t)] for t in range(9)]
    history = judges.adaptive(
        first_value(parameters[0]),
        grads,
        normal((90, 23), 0, "V/a"),
        "a",
        judges.Controller(rank=23, cap=63, gamma=2.0),
        judges.Feedback(1.0, 0.05),
        lr=0.01,
        scale="spectral",
    )
    ranks = [int(row["rank"]) for row in outcome.observations]
    assert ranks == history.ranks
    assert ranks[0] == 23
    assert ranks[1] == 39, "sixteen up"
    assert ranks[-1] > 50
    torch.testing.assert_close(outcome.results[0].parameters["a"], history.x, rtol=0, atol=1e-10)
