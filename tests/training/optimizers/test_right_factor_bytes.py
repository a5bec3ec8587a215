"""Exact bytes of each right factor, golden all-to-all values, and the data-dependent choices of "auto"."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

from simdist._src.training.optimizers import MeshShape
from simdist._src.training.optimizers.orth_dion import OrthDion
from simdist.program.random import normal
from tests.training.optimizers import byte_forms as forms
from tests.training.optimizers.byte_forms_low_rank import owned_right_factor
from tests.training.optimizers.harness import Coroutines, Outcome, Parameter, random_gradient, train
from tests.training.optimizers.test_bytes import FACTORS, STATISTICS, one_step, sent

A2A: dict[str, Any] = {"orthonormalization": "all_to_all"}


#: what the catalogue has no line for
FORMS: list[tuple[dict[str, Any], forms.Form]] = [
    ({"right_factor": "interp", "tau": 0.5, "gram_passes": 1}, forms.low_rank(3, lambda r: r * r)),
    ({"right_factor": "block_qr", "block": 2, "gram_passes": 1}, forms.low_rank(3, lambda r: 2 * 2 * 2)),
    ({"right_factor": "block_qr", "block": 2, "signs": "raw"}, forms.gathered_right_factor(3)),
    ({"right_factor": "polar", **A2A}, owned_right_factor(3)),
]


@pytest.mark.parametrize("mesh", [MeshShape(1, 4), MeshShape(4, 1), MeshShape(3, 2)], ids=str)
@pytest.mark.parametrize(("choice", "form"), FORMS, ids=[str(choice) for choice, _ in FORMS])
def test_right_factors_send_their_closed_forms(mesh: MeshShape, choice: dict[str, Any], form: forms.Form) -> None:
    for count in (1, 6):
        outcome = one_step(OrthDion(lr=0.1, rank=3, **choice), mesh, (10, 7), count)
        assert outcome.sent(factors=4, statistics=4) == pytest.approx(form(10, 7, count, mesh), rel=1e-12)


def parts(outcome: Outcome) -> list[str]:
    return [t.tensor.split(":")[1] for t in outcome.transfers if t.purpose == "optimizer"]


def with_condition(condition: float) -> Tensor:
    """A 40 x 9 matrix of nearly dependent columns: singular values from 1 to 1/condition."""
    u, v = (torch.linalg.qr(normal(shape, 4, "condition"))[0] for shape in ((40, 9), (9, 9)))
    return u @ torch.logspace(0, -torch.tensor(condition).log10(), 9, dtype=torch.float64).diag() @ v


def aligned(g: Tensor, **choice: Any) -> OrthDion:
    """A rule whose P is the identity's columns, and U therefore too, so that W has the condition of G.

    From a random V, U comes out as triangular beside G's singular vectors: W is then graded, which scaling repairs.
    """

    class Aligned(OrthDion):
        def start(self, gaussian: Tensor) -> Tensor:
            return torch.linalg.pinv(g).mT

    return Aligned(lr=0.1, rank=9, **choice)


class Rounded(Coroutines):
    """Statistics travel in single precision."""

    def answer(self, mesh: MeshShape, requests: Any) -> list[Any]:
        got = super().answer(mesh, requests)
        return [x.float().double() for x in got] if requests[0].label.wire == "statistics" else got


@pytest.mark.parametrize(
    ("condition", "expected"),
    [(3.0, ["gram"]), (300.0, ["gram", "gram again"]), (1e7, ["gram", "W"])],
)
def test_auto_decides_by_the_condition_of_the_gram_matrix(condition: float, expected: list[str]) -> None:
    """With W's own precision in double and the Gram's in single; whatever it decides, Vbar is orthonormal."""
    g = with_condition(condition)
    parameters = [Parameter("a", (40, 9)), Parameter("b", (40, 9))]

    rule = aligned(g, gram_passes="auto")

    def gradient(name: str, step: int, worker: int) -> Tensor:
        return g if name == "a" else normal((40, 9), 8, "well conditioned")

    for mesh in (MeshShape(1, 4), MeshShape(2, 2)):
        outcome = train(Rounded(), mesh, rule, parameters, gradient, steps=1, measure=True)
        assert parts(outcome) == ["P", "P", *expected]
        rows = [row for row in outcome.observations if row["matrix"] == "a"]
        assert all(abs(float(row["nu"]) - 1) < 1e-5 and float(row["sign_fraction"]) == 0 for row in rows)
        moved = outcome.results[0].parameters["a"]
        assert all(torch.equal(trained.parameters["a"], moved) for trained in outcome.results)


def test_auto_books_what_it_does() -> None:
    """More passes are more operations, and each worker books the same."""

    def count(passes: Any, condition: float) -> float:
        g = with_condition(condition)
        rule = aligned(g, gram_passes=passes)
        return train(Rounded(), MeshShape(1, 4), rule, [Parameter("a", (40, 9))], lambda *_: g, 1, timed=True).flops

    assert count("auto", 300.0) - count("auto", 1.0) == pytest.approx(count(2, 300.0) - count(1, 300.0))
    assert count(2, 300.0) > count(1, 300.0)


def test_all_to_all_is_cheaper_than_a_gram_pass_when_m_b_is_below_f_r_w() -> None:
    """Bytes of real steps: 2 (F-1)/F^2 m r b versus 2 (F-1)/F w r^2."""
    for shape, r, cheaper in (((10, 7), 5, True), ((40, 7), 2, False)):
        gram, owners = (
            sent(one_step(OrthDion(lr=0.1, rank=r, **form), MeshShape(1, 4), shape, 4))
            for form in ({"gram_passes": 1}, A2A)
        )
        assert (owners < gram) == cheaper == (shape[0] * FACTORS < 4 * r * STATISTICS)


def test_parts_are_named() -> None:
    parameters = [Parameter("a", (10, 7))]
    named = {}
    for name, choice in {
        "a2a": A2A,
        "svd": {"right_factor": "exact_svd"},
        "svd a2a": {"right_factor": "exact_svd", **A2A},
        "block": {"right_factor": "block_qr", "block": 2},
    }.items():
        rule = OrthDion(lr=0.1, rank=2, **choice)
        outcome = train(Coroutines(), MeshShape(1, 2), rule, parameters, random_gradient(parameters), steps=1)
        named[name] = parts(outcome)
    assert named == {
        "a2a": ["P", "P", "W", "Vbar"],
        "svd": ["M"],
        "svd a2a": ["M", "U", "Vbar"],
        "block": ["P", "P", "gram", "gram"],
    }
