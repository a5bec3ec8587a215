"""Dion and Orth-Dion: dense references on every mesh, and invariants."""

from __future__ import annotations

import math
from itertools import pairwise

import pytest
import torch
from torch import Tensor

from simdist._src.training.optimizers import MeshShape, stacks
from simdist._src.training.optimizers.base import Rule
from simdist._src.training.optimizers.dion import Dion
from simdist._src.training.optimizers.orth_dion import OrthDion
from simdist.errors import InputError
from simdist.program.random import normal
from tests.training.optimizers import references
from tests.training.optimizers.harness import (
    MESHES,
    Cohort,
    Coroutines,
    Driver,
    Parameter,
    agrees,
    everywhere,
    first_value,
    mean_gradient,
    random_gradient,
    train,
)

# three tall and two wide matrices, none of whose sides divides by four
PARAMETERS = [
    Parameter("a", (10, 7)),
    Parameter("b", (10, 7)),
    Parameter("c", (10, 7)),
    Parameter("d", (5, 9)),
    Parameter("e", (5, 9)),
]
#: (m+n) r < m n for both shapes at rank 2 and for neither at rank 5: compressed and not compressed
RANKS = [2, 5]


@pytest.mark.slow
@everywhere
@pytest.mark.parametrize("rank", RANKS)
def test_dion_agrees_with_the_dense_judge(driver: Driver, mesh: MeshShape, rank: int) -> None:
    """For Orth-Dion see test_right_factor.py."""
    rule = Dion(lr=0.05, rank=rank, mu=0.9, weight_decay=0.1)
    assert rule.syncs_replicas((10, 7), mesh) == (mesh.replicas > 1 and rank == 2)

    def judge(parameter: Parameter, grads: list[Tensor]) -> Tensor:
        m, n = parameter.shape
        # as microsoft/dion decides: by the shards, and else so that the longer side is orthonormal
        transposed = mesh.shards > 1 or m < n
        v = normal((m if transposed else n, rank), 0, f"V/{parameter.name}")
        return references.dion(
            first_value(parameter), grads, v, lr=0.05, weight_decay=0.1, mu=0.9, transposed=transposed
        )

    agrees(judge, driver, mesh, rule, PARAMETERS)


def test_dion_is_orth_dion_with_colnorm_and_beta_one_minus_mu() -> None:
    parameters = [Parameter("a", (10, 7))]
    gradient = random_gradient(parameters)
    start = {"a": normal((10, 3), 0, "V/a")}

    class Started(OrthDion):
        def start(self, gaussian: Tensor) -> Tensor:
            return start["a"]

    orth = Started(lr=0.1, rank=3, right_factor="colnorm", error_feedback="code", beta=0.25, scale="spectral")
    dion = Dion(lr=0.1, rank=3, mu=0.75, left_side="columns")
    one, other = (train(Coroutines(), MeshShape(1, 1), rule, parameters, gradient).results[0] for rule in (orth, dion))
    assert torch.equal(one.parameters["a"], other.parameters["a"])


def test_full_rank_dion_is_plain_momentum() -> None:
    """B_t = mu B_(t-1) + G_t at full rank, so the buffer is mu times that sum."""
    parameters = [Parameter("a", (5, 9))]
    gradient = random_gradient(parameters)
    trained = train(Coroutines(), MeshShape(1, 1), Dion(lr=0.1, rank=5, mu=0.9), parameters, gradient).results[0]
    total = torch.zeros(5, 9, dtype=torch.float64)
    for step in range(5):
        total = 0.9 * total + gradient("a", step, 0)
    torch.testing.assert_close(trained.states[0].buffer[0], 0.9 * total, rtol=0, atol=1e-10)


def diagnostics(rule: Rule, mesh: MeshShape, shape: tuple[int, int], count: int = 6) -> list[dict[str, object]]:
    parameters = [Parameter(f"p{i}", shape) for i in range(count)]
    return train(Coroutines(), mesh, rule, parameters, random_gradient(parameters), measure=True).observations


@pytest.mark.slow
@pytest.mark.parametrize("mesh", [MeshShape(1, 1), MeshShape(2, 4)], ids=str)
def test_unit_columns_have_a_norm_between_one_and_root_r(mesh: MeshShape) -> None:
    rows = diagnostics(OrthDion(lr=0.1, rank=8, right_factor="colnorm"), mesh, (30, 22))
    assert all(1 < float(row["nu"]) < math.sqrt(8) for row in rows)
    assert all(float(row["sign_fraction"]) == 0 for row in rows)


def test_raw_qr_turns_about_half_of_the_columns_into_ascent() -> None:
    # Measured on W = M U with U's own signs random as well, so a coin is tossed for every column.
    rows = diagnostics(OrthDion(lr=0.1, rank=8, right_factor="qr_raw"), MeshShape(1, 2), (30, 22), count=8)
    assert 0.35 < sum(float(row["sign_fraction"]) for row in rows) / len(rows) < 0.65


@pytest.mark.parametrize("mesh", [MeshShape(1, 1), MeshShape(4, 1)], ids=str)
def test_single_row_and_single_column(mesh: MeshShape) -> None:
    parameters = [Parameter("row", (1, 8)), Parameter("column", (8, 1))]
    gradient = random_gradient(parameters)
    mean = mean_gradient(gradient, mesh)
    trained = train(Coroutines(), mesh, OrthDion(lr=0.1, rank=1), parameters, gradient, steps=1).results[0]
    for p in parameters:
        g = mean(p.name, 0)
        torch.testing.assert_close(trained.parameters[p.name], first_value(p) - 0.1 * g / g.norm())


def test_other_workers_wire_precision_does_not_break_the_factor() -> None:
    """Statistics that travelled in float32 under a float64 run: near-dependent columns are not taken for directions."""

    class Rounded(Cohort):
        def answer(self, mesh: MeshShape, requests: list[object]) -> list[Tensor]:  # type: ignore[override]
            got = super().answer(mesh, requests)
            wire = requests[0].label.wire  # type: ignore[attr-defined]
            return [x.float().double() if wire in ("statistics", "factors") else x for x in got]

    parameters = [Parameter("a", (12, 9))]
    g = normal((12, 9), 5, "poor")
    value = g[:, :2] @ g[:2, :] + 1e-7 * g
    outcome = train(Rounded(), MeshShape(1, 4), OrthDion(lr=0.1, rank=4), parameters, lambda *_: value, measure=True)
    assert all(float(row["nu"]) < 1.003 and float(row["sign_fraction"]) == 0 for row in outcome.observations)


def test_bases_start_equal_on_all_workers_and_meshes() -> None:
    bases = []
    for mesh in MESHES:
        rule = OrthDion(lr=0.1, rank=3)
        trained = train(Cohort(), mesh, rule, PARAMETERS[:3], random_gradient(PARAMETERS), steps=0).results[0]
        v = trained.states[0].basis
        assert v.shape[0] == 1
        bases.append(torch.cat(list(v[0]), dim=-2)[:3, :10])
    assert all(torch.equal(v, bases[0]) for v in bases)
    eye = torch.eye(3, dtype=torch.float64).expand(3, 3, 3)
    torch.testing.assert_close(bases[0].mT @ bases[0], eye)


@pytest.mark.parametrize(
    ("fraction", "multiple", "shape", "low_rank_"),
    [
        (0.1, 1, (30, 40), 3),
        (0.25, 1, (30, 40), 8),
        (0.25, 8, (100, 120), 32),
        (0.07, 1, (100, 120), 8),
        (1.0, 8, (10, 12), 10),
    ],
)
def test_rank_fraction_rounds_up_within_the_matrix(
    fraction: float, multiple: int, shape: tuple[int, int], low_rank_: int
) -> None:
    assert Dion(lr=0.1, rank_fraction=fraction, rank_multiple=multiple).low_rank(shape) == low_rank_


def test_replicas_are_compressed_only_where_strictly_smaller() -> None:
    mesh = MeshShape(2, 4)
    assert not OrthDion(lr=0.1, rank=384).syncs_replicas((768, 768), mesh)
    assert OrthDion(lr=0.1, rank=383).syncs_replicas((768, 768), mesh)
    assert not OrthDion(lr=0.1, rank=8).syncs_replicas((768, 768), MeshShape(1, 8))
    assert not Dion(lr=0.1, rank_fraction=1.0).syncs_replicas((2, 1000), mesh)
    assert OrthDion(lr=0.1, rank_fraction=0.25).syncs_replicas((768, 768), mesh)


def test_bad_ranks_are_refused_with_advice() -> None:
    with pytest.raises(InputError, match=r"rank 6.*'d' .*5 x 9.*at most 5.*rank_fraction"):
        stacks(OrthDion(lr=0.1, rank=6), PARAMETERS, MeshShape(1, 2))
    for ranks, advice in (({}, "rank=16"), ({"rank": 2, "rank_fraction": 0.5}, "rank=null")):
        with pytest.raises(ValueError, match=f"rank_fraction.*{advice}"):
            Dion(lr=0.1, **ranks)
    with pytest.raises(ValueError, match="above 0"):
        Dion(lr=0.1, rank_fraction=0.0)


def test_the_left_factors_of_successive_steps_turn() -> None:
    """The judge's random stream really exercises the power step: the subspace changes from step to step."""
    gradient = random_gradient(PARAMETERS)
    trace = references.orth_dion(
        first_value(PARAMETERS[0]),
        [gradient("a", step, 0) for step in range(5)],
        torch.linalg.qr(normal((10, 2), 0, "V/a"))[0],
        lr=0.1,
        weight_decay=0,
        scale=1,
        error_feedback="paper",
        beta=0.8,
        right_factor="qr_pos",
    )
    assert all((a @ a.T - b @ b.T).norm() > 0.1 for a, b in pairwise(trace.left))
