"""Householder QR of padded batches, and the precision that a matrix was sent in."""

from __future__ import annotations

import torch

from simdist._src.worker.linalg.orthonormalize import infer_precision, orthonormalize
from simdist.program.random import normal


def test_columns_are_orthonormal_and_span_the_same() -> None:
    p = normal((2, 3, 12, 4), 0, "p")
    q = orthonormalize(p)
    torch.testing.assert_close(q.mT @ q, torch.eye(4, dtype=torch.float64).expand(2, 3, 4, 4))
    torch.testing.assert_close(q @ q.mT @ p, p)


def test_zero_matrices_stay_zero_and_others_do_not_notice() -> None:
    p = normal((3, 8, 3), 0, "p")
    p[1] = 0
    q = orthonormalize(p)
    assert not q[1].any()
    assert torch.equal(q[2], orthonormalize(p[2]))


def test_precision_is_that_of_the_coarsest_format_that_holds_a_matrix() -> None:
    x = normal((1, 4, 4), 0, "x")
    stack = torch.cat([x, x.float().double(), x.bfloat16().double(), torch.zeros(1, 4, 4, dtype=torch.float64)])
    found = infer_precision(stack).flatten().tolist()
    assert found == [2.0**-52, 2.0**-23, 2.0**-7, 2.0**-7]
