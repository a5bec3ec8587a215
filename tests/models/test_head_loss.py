"""The chunked loss of the output head equals the plain cross entropy, and never holds all logits."""

import pytest
import torch
import torch.nn.functional as F
from torch.overrides import TorchFunctionMode

from simdist._src.models import head_loss
from simdist._src.models.head_loss import compute_head_loss

VOCABULARY = 11


def draw_inputs(copies, dtype=torch.float64, context=5):
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(4, context, 6, generator=generator).to(dtype).requires_grad_()
    weight = torch.randn(*copies, VOCABULARY, 6, generator=generator).to(dtype).requires_grad_()
    return x, weight, torch.randint(VOCABULARY, (4, context), generator=generator)


def compute_plainly(x, weight, targets):
    if weight.ndim == 2:
        return F.cross_entropy(F.linear(x, weight).flatten(0, 1), targets.flatten())
    return torch.stack(
        list(map(compute_plainly, x.chunk(len(weight)), weight, targets.chunk(len(weight)), strict=True))
    )


class LargestSoftmax(TorchFunctionMode):
    size = 0

    def __torch_function__(self, func, types, args=(), kwargs=None):
        if func is F.cross_entropy:
            self.size = max(self.size, args[0].numel())
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize("copies", [(), (2,)])
@pytest.mark.parametrize("limit", [6 * VOCABULARY, 10**6])
def test_loss_and_two_orders_of_gradients_equal_the_plain_ones(copies, limit, monkeypatch):
    monkeypatch.setattr(head_loss, "MAX_LOGITS", limit)
    x, weight, targets = draw_inputs(copies)
    factors = torch.arange(2.0, 2 + torch.Size(copies).numel(), dtype=torch.float64).view(copies)

    def differentiate(loss):
        first = torch.autograd.grad(loss, (x, weight), factors, retain_graph=True)
        with_graph = torch.autograd.grad(loss, (x, weight), factors, create_graph=True)
        return loss, first, torch.autograd.grad(sum(grad.square().sum() for grad in with_graph), (x, weight))

    with LargestSoftmax() as largest:
        loss = compute_head_loss(x, weight, targets, None, compiles=False)
        with torch.no_grad():
            evaluated = compute_head_loss(x, weight, targets, None, compiles=False)
    assert largest.size == min(limit, 20 * VOCABULARY)
    expected = differentiate(compute_plainly(x, weight, targets))
    torch.testing.assert_close(differentiate(loss), expected, rtol=0, atol=1e-12)
    torch.testing.assert_close(evaluated, expected[0], rtol=0, atol=1e-12)


def test_scaled_float16_gradients_of_a_long_batch_do_not_underflow(monkeypatch):
    monkeypatch.setattr(head_loss, "MAX_LOGITS", 1024 * VOCABULARY)
    x, weight, targets = draw_inputs((), torch.float16, context=8192)
    loss = compute_head_loss(x, weight, targets, torch.float32, compiles=False)
    got = torch.autograd.grad(2**14 * loss, (x, weight))
    expected = torch.autograd.grad(2**14 * compute_plainly(x.double(), weight.double(), targets), (x, weight))
    assert loss.dtype == torch.float32
    for grad, reference in zip(got, expected, strict=True):
        assert (grad - reference).double().norm() < 3e-3 * reference.double().norm()
