"""The stand-in for DeepSpeed's fused Adam kernel gives the updates of torch's optimizers."""

import pytest
import torch

from simdist._src.extras.launcher.kernels.fused_adam import update_with_adam


@pytest.mark.external
@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.AdamW])
def test_updates_equal_those_of_torch(kind):
    weight, mean, square = torch.ones(5), torch.zeros(5), torch.zeros(5)
    expected = torch.nn.Parameter(weight.clone())
    optimizer = kind([expected], lr=0.1, betas=(0.8, 0.9), weight_decay=0.3)
    for step in (1, 2, 3):
        expected.grad = torch.arange(5.0) - step
        tensors = [expected.grad.clone()], [weight], [mean], [square]
        update_with_adam(0, torch.zeros(1), tensors, 0.1, 0.8, 0.9, 1e-8, step, kind is torch.optim.AdamW, 1, 0.3)
        optimizer.step()
    torch.testing.assert_close(weight, expected.detach())


def test_without_bias_correction_the_moments_are_used_as_they_are():
    grad, weight, mean, square = torch.tensor([[1.0], [0.0], [0.0], [0.0]])
    update_with_adam(0, torch.zeros(1), ([grad], [weight], [mean], [square]), 1.0, 0.9, 0.75, 0.0, 1, 1, 0, 0.0)
    assert weight.item() == pytest.approx(-0.1 / 0.5)
