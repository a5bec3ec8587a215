"""Right and left factors on real engines: agreement with the harness, and lossy wire codecs."""

from __future__ import annotations

import pytest
import torch

from simdist._src.training.optimizers import MeshShape
from simdist._src.training.optimizers.orth_dion import OrthDion
from tests.training.optimizers.harness import train
from tests.training.optimizers.test_engines import (
    PARAMETERS,
    Real,
)


@pytest.mark.parametrize("engine", ["inline", "stacked"])
def test_columns_that_owners_left_out_are_told_through_a_lossy_wire(engine: str) -> None:
    """A gradient of rank one: three of four columns say nothing, and keep their place in the basis."""
    matrices = PARAMETERS[:1]
    g = torch.outer(torch.arange(1.0, 11.0), torch.ones(7)).double()
    rule = OrthDion(lr=0.1, rank=4, orthonormalization="all_to_all")
    gram = OrthDion(lr=0.1, rank=4)
    mesh = MeshShape(1, 2)
    for codec, width in (("fp64", 8), ("bf16", 2)):
        one, two = (train(Real(engine, codec, width), mesh, r, matrices, lambda *_: g, steps=1) for r in (rule, gram))
        basis, expected = (torch.as_tensor(outcome.results[0].states[0].basis) for outcome in (one, two))
        torch.testing.assert_close(basis, expected, rtol=0, atol=1e-10 if codec == "fp64" else 0.02)
        assert basis.abs().max() < 1.1
        assert (torch.linalg.vector_norm(basis[..., 0, :, :], dim=-2) > 0.1).all()
