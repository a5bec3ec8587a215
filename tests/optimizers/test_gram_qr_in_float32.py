"""The Gram QR as a GPU computes it, with float32 products, stays as orthonormal as in float64."""

import pytest
import torch

from simdist.engines.inline import inline_worker
from simdist.linalg.orthonormalize import GramFactor
from simdist.optimizers.low_rank import sharded_qr
from simdist.program import MeshShape
from simdist.program.random import normal


def factorize(w):
    layout = sharded_qr.StackLayout(w.shape[-2], w.shape[-2], len(w), inline_worker(MeshShape(1, 1), 0, 0))
    with pytest.raises(StopIteration) as stop:
        sharded_qr.gram_qr(w, 2, layout).send(None)
    return stop.value.value


@pytest.mark.parametrize(
    ("independent", "nearness", "dtype"),
    [(128, 1, torch.float32), (128, 0.01, torch.float64), (127, 1, torch.float64), (64, 1, torch.float64)],
)
def test_only_well_conditioned_matrices_are_solved_in_float32(monkeypatch, independent, nearness, dtype):
    w = normal((4, 1024, 128), 0, "w")
    w[..., -1] = w[..., 0] + nearness * w[..., -1]
    if independent < 128:
        w = w[..., :independent] @ normal((4, independent, 128), 0, "mixing")
    used = []
    solve = GramFactor.solve
    monkeypatch.setattr(GramFactor, "solve", lambda self, w, dtype: used.append(dtype) or solve(self, w, dtype))
    monkeypatch.setattr(sharded_qr, "select_product_dtype", lambda w: torch.float32)
    qr = factorize(w.float())
    q = qr.q.double()
    assert used == [dtype] * 2
    torch.testing.assert_close(q.mT @ q, torch.diag_embed(qr.keep.squeeze(-2).double()), rtol=0, atol=1e-5)
    assert (w - q @ (q.mT @ w)).norm() < 1e-3 * w.norm()
