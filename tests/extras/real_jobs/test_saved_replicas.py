"""Within a round, every route to a state dict either warns or gives the mean of the replicas."""

import copy

import pytest
import torch
from torch.distributed.fsdp import fully_shard

from simdist._src.extras.real_jobs.param_stack import to_local
from simdist.optim import build_optimizer
from tests.extras.real_jobs import test_communicators
from tests.extras.real_jobs.overlap_checks import Model

mesh = test_communicators.mesh


def start_job(mesh, shards, steps):
    model = Model(recomputes=False)
    model.embed.requires_grad_(False)
    if shards > 1:
        fully_shard(model, mesh=mesh["shard"])
    settings = {"schedule": {"name": "diloco", "every": 3}, "mesh.shards": shards}
    optimizer, _ = build_optimizer(test_communicators.SCENARIO, model, settings, replicas=mesh["replicate"])
    for _ in range(steps):
        model.head.weight.grad = torch.ones_like(model.head.weight)
        optimizer.step()
    return model, optimizer


@pytest.mark.parametrize("shards", [1, 2])
def test_trained_submodules_warn_also_after_resuming(mesh, shards):
    model, optimizer = start_job(mesh, shards, steps=1)
    resumed, second = start_job(mesh, shards, steps=0)
    second.load_state_dict(optimizer.state_dict())
    for module in (model.blocks, model.head, resumed):
        with pytest.warns(UserWarning, match="average_replicas"):
            module.state_dict()
    model.embed.state_dict()
    if shards == 1:
        copy.deepcopy(model).state_dict()


@pytest.mark.parametrize("shards", [1, 2])
def test_a_state_dict_keeps_the_mean_after_the_context(mesh, shards):
    model, optimizer = start_job(mesh, shards, steps=1)
    weight = to_local(model.head.weight).detach()
    own = weight.clone()
    with optimizer.average_replicas():
        states = model.head.state_dict(), model.head.state_dict(keep_vars=True)
    # The other replica is absent, and counts as zero.
    assert torch.equal(to_local(states[0]["weight"]), own / 2)
    assert torch.equal(weight, own)
