"""A step of ``simdist.optim`` makes the host wait at most once."""

from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.testing._internal.distributed.fake_pg import FakeStore, _create_fake_pg

from simdist.optim import OrthDion
from tests.device import stand_in

pytestmark = pytest.mark.slow


@patch("simdist._src.extras.real_jobs.step_checks.is_check_due", lambda step: False)
def count_waits(replicas, buckets):
    """Return the reads of the third step, without the rare checks of the replicas, for three shapes of matrix."""
    torch.manual_seed(0)
    shapes = [(32, 32), (32, 96), (96, 32)] * 3
    model = nn.Sequential(nn.Embedding(64, 32), *(nn.Linear(*shape) for shape in shapes), nn.Linear(32, 64))
    model.to(stand_in.NAME)
    options = {}
    if replicas > 1:  # the other ranks of a fake group contribute zeros to sums
        dist.Backend.register_backend("fake", _create_fake_pg, extended_api=True, devices=["cpu", stand_in.NAME])
        dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=replicas)
        options = {"replicas": dist.group.WORLD, "buckets": buckets}
    optimizer = OrthDion(model, lr=0.02, rank=4, **options)
    for _ in range(3):
        optimizer.zero_grad()
        loss = sum((param * torch.randn(param.shape).to(param.device)).sum() for param in model.parameters())
        before = stand_in.count_transfers().reads
        loss.backward()
        optimizer.step()
    if replicas > 1:
        dist.destroy_process_group()
    return stand_in.count_transfers().reads - before


@pytest.mark.parametrize(("replicas", "buckets", "waits"), [(1, None, 0), (2, None, 0), (2, 3, 1)])
def test_the_host_waits_only_for_the_vote_of_the_buckets(needs_stand_in, on_device, replicas, buckets, waits):
    assert on_device(count_waits, replicas, buckets) == waits
