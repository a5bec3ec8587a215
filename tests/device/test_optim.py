"""``simdist.optim`` makes the host wait only where the QR of a stack may need a fallback."""

import pytest
import torch
from torch import nn

from simdist.optim import OrthDion
from tests.device import stand_in

pytestmark = pytest.mark.slow


def count_waits(depth):
    """Return the reads of the third step, which checks nothing, for blocks with matrices of three shapes."""
    torch.manual_seed(0)
    shapes = [(32, 32), (32, 96), (96, 32)] * depth
    model = nn.Sequential(nn.Embedding(64, 32), *(nn.Linear(*shape) for shape in shapes), nn.Linear(32, 64))
    model.to(stand_in.NAME)
    optimizer = OrthDion(model, lr=0.02, rank=4)
    for _ in range(3):
        for param in model.parameters():
            param.grad = torch.randn(param.shape).to(param.device)
        before = stand_in.count_transfers().reads
        optimizer.step()
    return stand_in.count_transfers().reads - before


def test_the_waits_of_a_step_do_not_grow_with_the_depth(needs_stand_in, on_device):
    assert on_device(count_waits, 2) == on_device(count_waits, 4)
