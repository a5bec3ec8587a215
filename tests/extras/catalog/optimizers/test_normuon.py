"""NorMuon: dense references for both variants, normalization properties and traffic."""

from __future__ import annotations

from math import ceil

import pytest
import torch
from pydantic import ValidationError

from simdist._src.extras.catalog.optimizers.normuon import NorMuon
from simdist._src.training.optimizers import MeshShape
from simdist._src.training.optimizers.muon import Muon
from simdist._src.training.optimizers.spectral import update_scale
from tests.training.optimizers import references_muon
from tests.training.optimizers.harness import (
    Cohort,
    Coroutines,
    Driver,
    Parameter,
    agrees,
    everywhere,
    first_value,
    random_gradient,
    train,
)
from tests.training.optimizers.references_muon import PARAMETERS, iterated


@pytest.mark.slow
@pytest.mark.cover("pairs")
@everywhere
@pytest.mark.parametrize("form", ["owner", "gather"])
@pytest.mark.parametrize("rescale", ["exact", "shard"])
def test_agrees_with_the_dense_judge(driver: Driver, mesh: MeshShape, form: str, rescale: str) -> None:
    rule = NorMuon(lr=0.1, weight_decay=0.2, mu=0.8, beta2=0.7, form=form, rescale=rescale)

    def judge(parameter: Parameter, grads: list[torch.Tensor]) -> torch.Tensor:
        m, n = parameter.shape
        return references_muon.normuon(
            first_value(parameter),
            grads,
            iterated,
            lr=0.1,
            weight_decay=0.2,
            mu=0.8,
            beta2=0.7,
            scale=update_scale("spectral_clipped", m, n, 1),
            rows=m if rescale == "exact" else ceil(m / mesh.shards),
        )

    agrees(judge, driver, mesh, rule, PARAMETERS)


@everywhere
def test_the_paper_variant_agrees_with_its_own_judge(driver: Driver, mesh: MeshShape) -> None:
    rule = NorMuon(
        lr=0.1, weight_decay=0.2, mu=0.8, beta2=0.7, nesterov=False, variant="paper", scale="rms", kernel="svd"
    )
    same = {"lr": 0.1, "weight_decay": 0.2, "mu": 0.8, "beta2": 0.7}
    agrees(
        lambda p, grads: references_muon.normuon_paper(first_value(p), grads, references_muon.polar, **same),
        *(driver, mesh, rule, PARAMETERS),
        steps=3,
    )


def first_updates(rule: Muon | NorMuon, mesh: MeshShape) -> dict[str, torch.Tensor]:
    trained = train(Coroutines(), mesh, rule, PARAMETERS, random_gradient(PARAMETERS), steps=1).results[0]
    return {p.name: first_value(p) - trained.parameters[p.name] for p in PARAMETERS}


@pytest.mark.parametrize("mesh", [MeshShape(1, 1), MeshShape(1, 4)], ids=str)
def test_the_first_step_levels_the_rows_and_keeps_the_norm(mesh: MeshShape) -> None:
    """v is proportional to s in the first step: rows get equal norms, and together the norm that they had."""
    muon, normuon = first_updates(Muon(lr=0.1), mesh), first_updates(NorMuon(lr=0.1), mesh)
    for name, update in normuon.items():
        rows = update.norm(dim=1)
        torch.testing.assert_close(rows, rows.mean().expand_as(rows), rtol=1e-6, atol=0)
        assert float(update.norm()) == pytest.approx(float(muon[name].norm()), rel=1e-12)
        assert float(muon[name].norm(dim=1).max() / muon[name].norm(dim=1).min()) > 1.01


def test_rescaling_by_shards_depends_on_their_number_and_exact_does_not() -> None:
    def run(rescale: str, mesh: MeshShape) -> torch.Tensor:
        rule = NorMuon(lr=0.1, rescale=rescale)
        gradient = random_gradient(PARAMETERS)
        # the same gradient on every worker, so that meshes see the same means
        outcome = train(Coroutines(), mesh, rule, PARAMETERS, lambda name, step, _: gradient(name, step, 0))
        return outcome.results[0].parameters["a"]

    one = run("exact", MeshShape(1, 1))
    torch.testing.assert_close(run("shard", MeshShape(1, 1)), one, rtol=0, atol=1e-12)
    torch.testing.assert_close(run("exact", MeshShape(1, 4)), one, rtol=0, atol=1e-12)
    assert float((run("shard", MeshShape(1, 4)) - one).abs().max()) > 1e-3


@pytest.mark.parametrize(
    ("variant", "rescale", "numbers"), [("code", "exact", 2), ("paper", "exact", 1), ("code", "shard", 0)]
)
@pytest.mark.parametrize("mesh", [MeshShape(1, 4), MeshShape(2, 4), MeshShape(4, 1)], ids=str)
def test_sends_what_muon_sends_and_the_norms(mesh: MeshShape, variant: str, rescale: str, numbers: int) -> None:
    width = {"factors": 2, "statistics": 4}
    rule = NorMuon(lr=0.1, variant=variant, rescale=rescale)
    got, muon = (
        train(Cohort(), mesh, r, PARAMETERS, random_gradient(PARAMETERS), steps=1).sent(**width)
        for r in (rule, Muon(lr=0.1))
    )
    matrices = 3 + 1  # of two shapes
    assert got - muon == 2 * (mesh.shards - 1) / mesh.shards * numbers * 4 * matrices


def test_the_paper_has_no_norm_of_a_shard() -> None:
    with pytest.raises(ValidationError, match=r"rescale=shard .*rescale=exact.*variant=code"):
        NorMuon(lr=0.1, variant="paper", rescale="shard")
