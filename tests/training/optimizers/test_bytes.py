"""Optimizer traffic of Orth-Dion, Dion and Muon exactly matches the closed forms."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import torch
from torch import Tensor

from simdist._src.training.optimizers import MeshShape, muon
from simdist._src.training.optimizers.base import Rule
from simdist._src.training.optimizers.dion import Dion
from simdist._src.training.optimizers.low_rank import left_factor
from simdist._src.training.optimizers.muon import Muon
from simdist._src.training.optimizers.orth_dion import OrthDion
from simdist._src.worker.program.requests import AllGather, Reduce, ReduceScatter
from simdist.program import Worker
from tests.training.optimizers import byte_forms as forms
from tests.training.optimizers.byte_forms_low_rank import owned_right_factor
from tests.training.optimizers.harness import Cohort, Coroutines, Outcome, Parameter, random_gradient, train

FACTORS, STATISTICS = 2, 4  # bytes a number: bf16 factors, fp32 statistics


def one_step(rule: Rule, mesh: MeshShape, shape: tuple[int, int], count: int) -> Outcome:
    parameters = [Parameter(f"p{i}", shape) for i in range(count)]
    return train(Cohort(), mesh, rule, parameters, random_gradient(parameters), steps=1)


def sent(outcome: Outcome, *, purpose: str = "optimizer") -> float:
    return outcome.sent(purpose, factors=FACTORS, statistics=STATISTICS, grads=FACTORS)


GOLDEN = [
    # m, n, r, Dion, Orth-Dion Gram, by owners, HSDP low rank
    (768, 768, 384, 1034880, 2064384, 1161216, None),
    (768, 768, 96, 258720, 322560, 290304, 36864),
    (2048, 768, 192, 517440, 774144, 688128, 135168),
    (4096, 4096, 512, 7343616, 9175040, 8257536, 1048576),
]


@pytest.mark.parametrize(("m", "n", "r", "dion", "gram", "by_owners", "low_rank"), GOLDEN)
def test_closed_forms_give_hand_computed_values(
    m: int, n: int, r: int, dion: int, gram: int, by_owners: int, low_rank: int | None
) -> None:
    """F = 8, Rp = 2: a stack of eight matrices, divided by eight. test_invariants.py holds all rules to these forms."""
    fsdp, hsdp = MeshShape(1, 8), MeshShape(2, 8)

    def sent(form: forms.Form, mesh: MeshShape) -> float:
        """A form's numbers are four bytes wide, factors two; statistics, which are four, are given twice."""
        return form(m, n, 8, mesh) / 8 * FACTORS / forms.WIDTH

    one_pass = forms.low_rank(r, lambda r: 2 * r * r)
    assert sent(forms.low_rank(r, lambda r: 2 * r), fsdp) == dion
    assert sent(one_pass, fsdp) == gram
    assert sent(one_pass, hsdp) == gram + (low_rank or 0)
    assert sent(owned_right_factor(r), fsdp) == by_owners
    assert OrthDion(lr=0.1, rank=r).syncs_replicas((m, n), hsdp) == (low_rank is not None)


class Lone(Coroutines):
    """Worker 0 alone, answered as if all others held the same: for bytes of shapes too big to emulate whole."""

    def workers(self, mesh: MeshShape, seed: int) -> list[Worker]:
        return super().workers(mesh, seed)[:1]

    def answer(self, mesh: MeshShape, requests: Sequence[Any]) -> list[Tensor]:
        (request,) = requests
        x, size = request.tensor, request.axis.size
        if isinstance(request, Reduce):
            return [x]
        if isinstance(request, AllGather):
            return [torch.cat([x] * size, dim=request.dim)]
        if isinstance(request, ReduceScatter):
            return [x.narrow(request.dim, 0, x.shape[request.dim] // size)]
        mine = x.narrow(request.split_dim, 0, x.shape[request.split_dim] // size)
        return [torch.cat([mine] * size, dim=request.concat_dim)]


@pytest.mark.slow
def test_rules_send_the_hand_computed_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    m, n, r, dion, gram, by_owners, low_rank = GOLDEN[1]
    # those of gradients and of Muon, which are as large
    base, all_to_all, gather, full = 1032192, 258048, 1032192, 147456
    # what is sent does not depend on what a kernel answers, and these are slow
    monkeypatch.setattr(left_factor, "cholesky_qr", lambda p: p)
    monkeypatch.setattr(muon, "newton_schulz", lambda x, *_: x)
    parameters, constant = [Parameter(f"p{i}", (m, n)) for i in range(8)], torch.ones(m, n)

    def run(rule: Rule, mesh: MeshShape) -> tuple[float, float]:
        outcome = train(Lone(), mesh, rule, parameters, lambda *_: constant, steps=1, dtype=torch.float32)
        return sent(outcome, purpose="grad_reduce") / 8, sent(outcome) / 8

    one_pass = OrthDion(lr=0.1, rank=r, gram_passes=1)
    assert run(Dion(lr=0.1, rank=r), MeshShape(1, 8)) == (base, dion)
    assert run(one_pass, MeshShape(1, 8)) == (base, gram)
    assert run(one_pass, MeshShape(2, 8)) == (base, gram + low_rank)
    assert run(OrthDion(lr=0.1, rank=r, orthonormalization="all_to_all"), MeshShape(1, 8)) == (base, by_owners)
    assert run(Muon(lr=0.1), MeshShape(1, 8)) == (base, all_to_all)
    assert run(Muon(lr=0.1, form="gather"), MeshShape(2, 8)) == (base + full, gather)


def test_labels_say_what_travels() -> None:
    outcome = one_step(OrthDion(lr=0.1, rank=2, gram_passes=1), MeshShape(2, 2), (10, 7), 3)
    mine = [t for t in outcome.transfers if t.purpose == "optimizer"]
    title = "p0+p1+p2+1 dummies"
    assert [(t.op, t.axis, t.tensor, t.wire) for t in mine] == [
        ("ReduceScatter", "shards", f"{title}:P", "factors"),
        ("Reduce", "replicas", f"{title}:P", "factors"),
        # Both shards own a first matrix, and only one owns a second.
        *2 * [("AllToAll", "shards", f"{title}:P", "factors")],
        *2 * [("AllGather", "shards", f"{title}:P", "factors")],
        ("Reduce", "replicas", f"{title}:W", "factors"),
        ("Reduce", "shards", f"{title}:gram", "statistics"),
    ]
