"""Robust aggregators match their papers on every engine and tolerate a few faulty gradients."""

from __future__ import annotations

from math import prod

import pytest
import torch
from torch import Tensor

from simdist._src.training.parallelism import Compressions
from simdist.aggregation import (
    Aggregation,
    CentredClipping,
    GeometricMedian,
    Krum,
    MeanAroundMedian,
    Median,
    NearestNeighborMixing,
    TrimmedMean,
)
from simdist.errors import InputError
from simdist.program import MeshShape
from tests.training.aggregation import robust_references as judges
from tests.training.aggregation.harness import SHAPES, Fed, Gradient, feed, random_gradient
from tests.training.aggregation.robust_references import Judge

SEVEN = MeshShape(7, 1)

#: each bears two wrong gradients of seven
CASES: dict[str, tuple[Aggregation, Judge]] = {
    "median": (Median(), lambda x, last: judges.median(x)),
    "trimmed mean": (TrimmedMean(faulty=2), lambda x, last: judges.trimmed_mean(x, 2)),
    "mean around the median": (MeanAroundMedian(faulty=2), lambda x, last: judges.mean_around_median(x, 2)),
    "krum": (Krum(faulty=2), lambda x, last: judges.krum(x, 2)),
    "multi-krum": (Krum(faulty=2, best=5), lambda x, last: judges.krum(x, 2, 5)),
    "geometric median": (GeometricMedian(iterations=4), lambda x, last: judges.geometric_median(x, 0.1, 4)),
    "centred clipping": (CentredClipping(radius=2.0), lambda x, last: judges.centred_clipping(x, last, 2.0, 3)),
    "nnm": (NearestNeighborMixing(faulty=2), lambda x, last: judges.trimmed_mean(judges.mix_neighbors(x, 2), 2)),
    "nnm, clipping": (
        NearestNeighborMixing(faulty=2, rule=CentredClipping(radius=2.0)),
        lambda x, last: judges.centred_clipping(judges.mix_neighbors(x, 2), last, 2.0, 3),
    ),
}


def members(gradient: Gradient, step: int, mesh: MeshShape) -> Tensor:
    """Return the replicas' whole gradients, which shards have averaged."""
    each = [torch.cat([gradient(name, step, w).flatten() for name in SHAPES]) for w in range(mesh.workers)]
    return torch.stack(each).unflatten(0, (mesh.replicas, mesh.shards)).mean(1)


def agreed(fed: Fed, step: int, mesh: MeshShape, replica: int = 0) -> Tensor:
    """Return what a replica got, as one vector without padding."""
    first = replica * mesh.shards
    whole = {
        name: torch.cat([fed.means[step - 1][first + shard][name] for shard in range(mesh.shards)])[: shape[0]]
        for name, shape in SHAPES.items()
    }
    return torch.cat([x.flatten() for x in whole.values()])


@pytest.mark.slow
@pytest.mark.cover("pairs")
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize("mesh", [SEVEN, MeshShape(7, 2)], ids=str)
@pytest.mark.parametrize("case", CASES)
def test_engines_agree_with_the_judge(case: str, mesh: MeshShape, engine: str) -> None:
    method, judge = CASES[case]

    fed = feed(Compressions(replicas=method), mesh, random_gradient(), engine, steps=2)
    last = torch.zeros(sum(map(prod, SHAPES.values())), dtype=torch.float64)
    for step in (1, 2):
        last = judge(members(random_gradient(), step, mesh), last)
        for replica in (0, 6):
            torch.testing.assert_close(agreed(fed, step, mesh, replica), last, rtol=0, atol=1e-10)


def test_over_shards_every_worker_has_a_vote() -> None:
    """FSDP: each gets its rows of the median of all."""
    mesh = MeshShape(1, 5)
    fed = feed(Median(), mesh, random_gradient(), steps=1)
    everybody = members(random_gradient(), 1, MeshShape(5, 1))
    torch.testing.assert_close(agreed(fed, 1, mesh), judges.median(everybody), rtol=0, atol=1e-12)


#: ``byzfl`` 0.0.11 on MATRIX, with f = 2 and its defaults; its Krum sums one distance more, which chooses the same here
MATRIX = torch.tensor(
    [[((3 * i * i + 5 * j * i + 7 * j) % 11) / 4 - 1 for j in range(4)] for i in range(7)], dtype=torch.float64
) * torch.tensor([1, 1, 1, 1, 1, 10, 1]).unsqueeze(-1)
BYZFL: dict[str, tuple[Judge, list[float]]] = {
    "Median": (CASES["median"][1], [0.0, 0.75, 0.25, 1.0]),
    "TrMean": (CASES["trimmed mean"][1], [0.0, 0.58333331, 0.08333334, 1.16666663]),
    "Meamed": (CASES["mean around the median"][1], [-0.35, 0.6, 0.1, 1.1]),
    "Krum": (CASES["krum"][1], [-0.75, 0.75, -0.5, 1.0]),
    "MultiKrum": (CASES["multi-krum"][1], [-0.35, 0.6, -0.1, 0.85]),
    "GeometricMedian": (
        lambda x, last: judges.geometric_median(x, 0.1, 3),
        [-0.01404467, 0.51090157, 0.07952484, 0.84036791],
    ),
    "CenteredClipping": (CASES["centred clipping"][1], [0.14926347, 0.59295154, 0.13855310, 1.03093517]),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", BYZFL)
def test_judges_are_those_of_the_field(name: str) -> None:
    judge, golden = BYZFL[name]
    found = judge(MATRIX, torch.zeros(4, dtype=torch.float64))
    torch.testing.assert_close(found, torch.tensor(golden, dtype=torch.float64), rtol=0, atol=1e-6)


# -- laws --------------------------------------------------------------------------------------------------------------


def rearranged(order: list[int]) -> Gradient:
    return lambda name, step, worker: random_gradient()(name, step, order[worker])


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_nobody_is_more_equal_than_others(case: str) -> None:
    fed, other = (feed(CASES[case][0], SEVEN, rearranged(o), steps=2) for o in ([*range(7)], [3, 6, 0, 5, 1, 4, 2]))
    torch.testing.assert_close(agreed(fed, 2, SEVEN), agreed(other, 2, SEVEN), rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_members_who_agree_are_followed(case: str) -> None:
    """To a point within centred clipping's reach."""
    gradient = random_gradient(0.1)
    fed = feed(CASES[case][0], SEVEN, lambda name, step, worker: gradient(name, 1, 0), steps=2)
    torch.testing.assert_close(agreed(fed, 2, SEVEN), members(gradient, 1, MeshShape(1, 1))[0], rtol=0, atol=1e-12)


WRONG = {
    "far away": lambda x: x + 1e12,
    "on both sides": lambda x: x * 1e9,
    "infinite": lambda x: x * torch.inf,
    "no number": lambda x: x * torch.nan,
}


@pytest.mark.slow
@pytest.mark.cover(34)
@pytest.mark.parametrize("wrong", WRONG)
@pytest.mark.parametrize("case", CASES)
def test_two_wrong_gradients_of_seven_do_no_harm(case: str, wrong: str) -> None:
    """What is agreed on stays where the right ones are: no further from their mean than the furthest of them.

    The mean itself goes anywhere. Centred clipping goes as far as its radius in every iteration, for each wrong one.
    """

    def gradient(name: str, step: int, worker: int) -> Tensor:
        x = random_gradient()(name, step, worker)
        return WRONG[wrong](x) if worker in (1, 4) else x

    fed = feed(CASES[case][0], SEVEN, gradient, steps=1)
    right = members(random_gradient(), 1, SEVEN)[[0, 2, 3, 5, 6]]
    away = (agreed(fed, 1, SEVEN) - right.mean(0)).norm()
    assert away <= (right - right.mean(0)).norm(dim=-1).max()
    plain = feed(None, SEVEN, gradient, steps=1)
    assert not (agreed(plain, 1, SEVEN) - right.mean(0)).norm() < 1e6


@pytest.mark.slow
@pytest.mark.parametrize(
    "method",
    [
        TrimmedMean(faulty=0),
        MeanAroundMedian(faulty=0),
        Krum(faulty=0, best=7),
        CentredClipping(radius=1e9, iterations=1),
    ],
    ids=lambda method: method.name,
)
def test_without_suspicion_it_is_the_mean(method: Aggregation) -> None:
    fed = feed(method, SEVEN, random_gradient(), steps=1)
    torch.testing.assert_close(agreed(fed, 1, SEVEN), members(random_gradient(), 1, SEVEN).mean(0), rtol=0, atol=1e-12)


@pytest.mark.slow
def test_momentum_shows_what_noise_hides() -> None:
    """Members hand in running means of their gradients."""
    fed = feed(Median(beta=0.9), SEVEN, random_gradient(), steps=3)
    momentum = torch.zeros_like(members(random_gradient(), 1, SEVEN))
    for step in (1, 2, 3):
        momentum = 0.9 * momentum + 0.1 * members(random_gradient(), step, SEVEN)
    torch.testing.assert_close(agreed(fed, 3, SEVEN), judges.median(momentum), rtol=0, atol=1e-12)


# -- limits --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("method", "members", "message"),
    [
        (TrimmedMean(faulty=2), 4, "faulty: got 2 .*4 .*trimmed_mean.* 1;"),
        (Krum(faulty=1), 4, "faulty: got 1 .*4 .*krum.* 0;"),
        (Krum(best=6), 7, "best: got 6 .*7 .*at most 5"),
    ],
)
def test_more_than_a_rule_bears_is_refused(method: Aggregation, members: int, message: str) -> None:
    with pytest.raises(InputError, match=message):
        method.check_members(members)
    method.check_members(9)
