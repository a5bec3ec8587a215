"""Shifted Cholesky QR against Householder QR in float64, on sound, degenerate and rounded matrices."""

import random

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from simdist._src.worker.linalg.cholesky_qr import cholesky_qr, compute_noise_floor, factorize_gram
from simdist.program.random import normal


def householder(a):
    q, r = torch.linalg.qr(a.double())
    return q * r.diagonal(dim1=-2, dim2=-1).sign().unsqueeze(-2)


def make_matrix(rows, columns, condition, seed=0):
    left, right = (householder(normal((side, columns), seed, f"side {side}")) for side in (rows, columns))
    return left * condition ** -torch.linspace(0, 1, columns, dtype=torch.float64) @ right.mT


def factorize(w, noise=1e-14, wire=None):
    """Return Q and the kept columns after two passes whose Gram matrices pass through the function ``wire``."""
    floor = None
    for is_last in (False, True):
        gram = w.mT @ w if wire is None else wire(w.mT @ w)
        floor = compute_noise_floor(gram, noise) if floor is None else floor
        factor = factorize_gram(gram, w.shape[-2], floor, was_sent=wire is not None)
        factor = factor.finish() if is_last else factor
        w, floor = w @ factor.inverse, factor.floor
    return w, factor.keep.squeeze(-2)


def measure_error(q):
    return float((q.double().mT @ q.double() - torch.eye(q.shape[-1])).abs().max())


@pytest.mark.parametrize("seed", range(12))
def test_drawn_matrices_match_householder(seed):
    draw = random.Random(seed)
    columns = draw.choice([1, 2, 7, 48, 192])
    condition = 10 ** draw.uniform(0, 3.5)
    a = make_matrix(columns * draw.choice([1, 2, 4, 16]), columns, condition, seed)
    a = a * 10 ** (draw.uniform(-25, 25) + normal((columns,), seed, "scales"))
    q = cholesky_qr(a.float())
    assert q.dtype == torch.float32
    assert measure_error(q) < 1e-4
    torch.testing.assert_close(q.double(), householder(a), rtol=0, atol=1e-4 + 1e-6 * condition)
    torch.testing.assert_close(cholesky_qr(a), householder(a), rtol=0, atol=1e-11)


@pytest.mark.parametrize("columns", [5, 128, 129])
def test_the_factors_multiply_to_the_matrix(columns):
    w = torch.stack([make_matrix(200, columns, 100.0, seed) for seed in range(3)]) * torch.logspace(0, -3, columns)
    factor = factorize_gram(w.mT @ w, 200, torch.zeros(1, 1))
    torch.testing.assert_close(w @ factor.inverse @ factor.upper, w, rtol=0, atol=1e-13)


def test_column_scales_do_not_matter():
    w = normal((20, 6), 0, "w")
    q, keep = factorize(w * torch.logspace(0, -6, 6, dtype=torch.float64))
    torch.testing.assert_close(q, householder(w), rtol=0, atol=1e-12)
    assert keep.all()


@pytest.mark.parametrize(("dtype", "noise"), [(torch.float64, 1e-14), (torch.float32, 1e-6)], ids=str)
def test_dependent_columns_are_left_out_and_the_rest_is_as_without_them(dtype, noise):
    w = normal((20, 3), 0, "w").to(dtype)
    a, b, c = w.unbind(-1)
    dependent = torch.stack([a, 2 * a, b, 0 * a, a - b, c, noise / 10 * normal((20,), 0, "noise").to(dtype)], dim=-1)
    q, keep = factorize(dependent, noise)
    assert keep.tolist() == [True, False, True, False, False, True, False]
    torch.testing.assert_close(q[:, keep].double(), householder(w), rtol=0, atol=100 * noise)
    assert not q[:, ~keep].any()
    assert cholesky_qr(dependent).any(dim=0).tolist() == [True, False, True, False, False, True, True]


def test_a_column_whose_own_part_is_noise_is_left_out():
    w = normal((50, 2), 0, "w")
    w[:, 1] = w[:, 0] + 1e-3 * w[:, 1]
    assert [factorize(w, noise)[1].tolist() for noise in (1e-4, 1e-2)] == [[True, True], [True, False]]


@pytest.mark.parametrize("rank", [1, 8, 63])
def test_rounding_never_passes_for_a_direction(rank):
    w = normal((8, 256, rank), 0, "w") @ householder(normal((8, 64, rank), 0, "mixing")).mT
    q, keep = factorize(w.float(), 1e-6)
    assert keep.sum(-1).tolist() == [rank] * 8
    assert (w - q.double() @ (q.double().mT @ w)).norm() < 1e-3 * w.norm()
    assert torch.linalg.matrix_norm(q, 2).max() < 1 + 1e-5


@pytest.mark.parametrize("value", [0.0, float("inf"), float("nan"), 1e30])
def test_a_zero_or_overflowing_matrix_loses_all_columns_and_its_neighbor_no_bit(value):
    w = normal((2, 20, 4), 0, "w").float()
    expected = factorize(w)[0][0]
    w[1] = 0
    w[1, 0] = value
    q, keep = factorize(w)
    assert keep.tolist() == [[True] * 4, [False] * 4]
    assert torch.equal(q[0], expected)
    assert not q[1, 1:].any()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("scale", [1e-5, 1e-3, 1.0, 1e3])
def test_gram_matrices_in_16_bits_keep_all_columns(dtype, scale):
    largest = torch.finfo(dtype).max
    w = scale * make_matrix(256, 32, 4.0)
    q, keep = factorize(w.float(), 1e-6, lambda gram: gram.clamp(-largest, largest).to(dtype).float())
    assert keep.all()
    assert (q - householder(w)).norm() < 0.03 * q.norm()


def test_a_saturated_gram_matrix_ends_no_factorization():
    gram = torch.tensor([[65504.0, 0.0], [0.0, 1.0]])
    assert not factorize_gram(gram, 8, torch.zeros(1, 1), was_sent=True).finish().keep.any()
    assert factorize_gram(gram, 8, torch.zeros(1, 1)).finish().keep.all()


def test_an_indefinite_gram_matrix_only_scales_the_columns():
    gram = torch.tensor([[4.0, 3.0], [3.0, 1.0]], dtype=torch.float64)
    expected = torch.diag(torch.tensor([0.5, 1.0], dtype=torch.float64)) / (1 + 1.5 * 2**0.5) ** 0.5
    torch.testing.assert_close(factorize_gram(gram, 8, torch.zeros(1, 1)).inverse, expected)


def test_the_estimated_error_of_one_pass_is_an_upper_bound():
    for seed in range(10):
        w = make_matrix(30, 6, 100.0, seed)
        factor = factorize_gram((w.T @ w).float().double(), 30, torch.zeros(1, 1), was_sent=True)
        q = w @ factor.inverse
        error = float(torch.linalg.matrix_norm(q.T @ q - torch.eye(6), 2))
        assert error < float(factor.estimate_error()) < 10 * error


def test_the_operators_do_not_depend_on_the_values_or_the_batch():
    class Trace(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            result = function(*args, **(kwargs or {}))
            traces[-1].append((function.overloadpacket.__name__, getattr(result, "dtype", None)))
            return result

    traces = []
    for a in (normal((2, 12, 4), 0, "a").float(), torch.ones(5, 12, 4), torch.empty(3, 12, 4, device="meta")):
        traces.append([])
        with Trace():
            cholesky_qr(a)
    assert traces[0] == traces[1] == traces[2]
    assert torch.float64 not in {dtype for _, dtype in traces[0]}
