"""``build_optimizer`` names a codec of the scenario exactly if the installed FSDP2 sends another dtype."""

import re
import warnings

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.testing._internal.distributed.fake_pg import FakeStore

from simdist import Scenario
from simdist.optim import build_optimizer

CODECS = {torch.float32: "fp32", torch.bfloat16: "bf16", torch.float16: "fp16"}


class Collective:
    """Stands in for one of FSDP2's collectives, and records the dtype that it receives."""

    def allocate(self, size, *, dtype, device):
        return torch.zeros(size, dtype=dtype, device=device)

    def __call__(self, output_tensor, input_tensor, **_):
        self.dtype = input_tensor.dtype


@pytest.fixture(scope="module")
def mesh():
    """One mesh with a name of its own, since DTensor's caches confuse equal meshes of different process groups."""
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    yield init_device_mesh("cpu", (2,), mesh_dim_names=(__name__,))
    dist.destroy_process_group()


def make_model(mesh, policy, gradient):
    model = nn.Linear(4, 4, bias=False)
    for name, value in gradient.items():
        setattr(model.weight, name, value)
    return fully_shard(model, mesh=mesh, mp_policy=policy)


def observe_codecs(model):
    """Return the codecs that match the dtypes of the collectives in one forward and backward pass."""
    gather, reduce = Collective(), Collective()
    model.set_custom_all_gather(gather)
    model.set_custom_reduce_scatter(reduce)
    model(torch.ones(1, 4)).sum().backward()
    return {"params": CODECS[gather.dtype], "grads": CODECS[reduce.dtype]}


def list_named_codecs(model, wire):
    settings = {"workload": {"name": "byte_gpt"}, "mesh": {"shards": 2}, "optimizer": {"name": "sgd", "lr": 0.1}}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        build_optimizer(Scenario.from_dict({**settings, "wire": wire}), model)
    return re.findall(r"wire\.(\w+)=", "".join(str(one.message) for one in caught))


@pytest.mark.parametrize(
    ("param_dtype", "reduce_dtype", "gradient"),
    [
        (None, None, {}),
        (None, torch.bfloat16, {}),
        (torch.bfloat16, None, {}),
        (torch.bfloat16, torch.float32, {}),
        (torch.bfloat16, None, {"grad_dtype": torch.float16}),
        (torch.bfloat16, None, {"grad_dtype": None}),
    ],
)
def test_a_codec_is_named_only_if_fsdp_sends_another_dtype(mesh, param_dtype, reduce_dtype, gradient):
    policy = MixedPrecisionPolicy(param_dtype, reduce_dtype)
    sent = observe_codecs(make_model(mesh, policy, gradient))
    assert list_named_codecs(make_model(mesh, policy, gradient), sent) == []
    for kind, codec in sent.items():
        other = "bf16" if codec == "fp32" else "fp32"
        assert list_named_codecs(make_model(mesh, policy, gradient), sent | {kind: other}) == [kind]
