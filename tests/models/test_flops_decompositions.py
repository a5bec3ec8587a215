"""A decomposition that torch has as one operator costs as much as its steps."""

import pytest
import torch

from simdist._src.models.flops.counter import FlopCounter


def polar_by_svd(x):
    left, values, right = torch.linalg.svd(x, full_matrices=False)
    return left @ right, (right.mT * values) @ right


def root_by_eigenvectors(x):
    values, vectors = torch.linalg.eigh(x)
    return (vectors * values.sqrt()) @ vectors.mT


@pytest.mark.parametrize(
    ("name", "steps", "x"),
    [("polar", polar_by_svd, torch.eye(7, 3)), ("matrix_sqrth", root_by_eigenvectors, torch.eye(5))],
)
def test_an_operator_has_the_flops_of_its_steps(name, steps, x):
    with FlopCounter() as whole:
        getattr(torch.linalg, name)(x)
    with FlopCounter() as parts:
        steps(x)
    assert sum(whole.by_owner.values()) == sum(parts.by_owner.values()) > 0
