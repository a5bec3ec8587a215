"""A running optimizer keeps its state in the layout of a loaded one, so that both round alike."""

import torch
from torch.utils._pytree import tree_leaves

from simdist.optim import OrthDion


def test_a_step_leaves_the_state_contiguous():
    model = torch.nn.Linear(16, 12, bias=False)
    optimizer = OrthDion(model.parameters(), lr=0.02, rank=4, form="momentum")
    model(torch.randn(8, 16)).square().sum().backward()
    optimizer.step()
    (stack,) = optimizer._cache.stacks
    assert {x.is_contiguous() for x in tree_leaves(stack.state) if torch.is_tensor(x)} == {True}
