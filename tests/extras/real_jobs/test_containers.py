"""An optimizer that only steps others, as torchtitan's does, leaves the all-reduce of gradients suspended."""

from unittest import mock

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

from simdist.optim import OrthDion
from tests.training.parallelism.real_fsdp import fake_processes


class Container(torch.optim.Optimizer):
    def __init__(self, model, members):
        super().__init__(model.parameters(), {})
        self.members = members

    def __iter__(self):
        return iter(self.members)

    def step(self):
        """Run only the hooks that torch adds."""


@pytest.mark.parametrize("holds_ours", [True, False])
def test_only_a_container_of_other_optimizers_gets_mean_gradients(holds_ours):
    with fake_processes(2):
        model = DistributedDataParallel(torch.nn.Linear(8, 8), init_sync=False)
        ours = OrthDion(model, replicas=model, lr=0.02, rank=2)
        model(torch.ones(2, 8)).sum().backward()
        with mock.patch("torch.distributed.all_reduce") as all_reduce:
            Container(model, [ours if holds_ours else torch.optim.SGD(model.parameters())]).step()
    assert all_reduce.called != holds_ours
