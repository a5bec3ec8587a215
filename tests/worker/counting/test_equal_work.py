"""Built-in methods and users' plain versions of them, which declare no cost, take the same simulated time."""

import runpy
from pathlib import Path

import pytest
import torch

from simdist._src.extras.planner.core import plan
from simdist._src.runs.scenario import Scenario
from simdist.aggregation import Compression
from simdist.codecs import Codec
from simdist.optimizers import AdamW, Rule

SimpleOrthDion = runpy.run_path(str(Path(__file__).parents[3] / "scenarios" / "custom_orth_dion.py"))["SimpleOrthDion"]


class MyAdamW(Rule):
    name: str = "my_adamw"
    elementwise = True

    def init(self, stack, x, worker):
        return torch.zeros_like(x), torch.zeros_like(x), stack.counter(x)

    async def update(self, stack, x, grad, state, lr, worker):
        mean, square, step = state[0].lerp(grad, 0.1), state[1].lerp(grad * grad, 0.05), state[2] + 1
        direction = mean / (1 - 0.9**step) / ((square / (1 - 0.95**step)).sqrt() + 1e-8)
        return self.decayed(stack, x, lr) - lr * direction, (mean, square, step)


class MyMuon(Rule):
    name: str = "my_muon"
    by_matrix = True

    def rule_for(self, role):
        return self if role == "matrix" else AdamW(lr=self.lr)

    def init(self, stack, x, worker):
        return torch.zeros_like(x)

    async def update(self, stack, x, grad, state, lr, worker):
        momentum = state.lerp(grad, 0.05)
        y = (await worker.mesh.shards.all_gather(grad.lerp(momentum, 0.95), -2)).bfloat16()
        is_tall = stack.shape[0] > stack.shape[1]
        y = y.mT if is_tall else y
        y = y / (y.norm(dim=(-2, -1), keepdim=True) + 1e-7)
        for _ in range(5):
            gram = y @ y.mT
            y = 3.4445 * y + (-4.775 * gram + 2.0315 * gram @ gram) @ y
        return x - lr * worker.mesh.shards.share(y.mT if is_tall else y, -2), momentum


class MyPowerSGD(Compression):
    name: str = "my_powersgd"

    def takes(self, shape):
        return len(shape) == 2

    def init(self, link, x):
        return torch.zeros_like(x), x.new_ones(x.shape[-1], 2)

    async def mean(self, x, state, link):
        target = x + state[0]
        left = torch.linalg.qr(await link.axis.mean(target @ state[1], wire="factors")).Q
        right = await link.axis.mean(target.mT @ left, wire="factors")
        mean = left @ right.mT
        return mean, (target - mean, right)


class MyInt8(Codec):
    name = "my_int8"

    def encode(self, x, noise):
        rows = torch.nn.functional.pad(x, (0, -x.shape[-1] % 1024)).unflatten(-1, (-1, 1024))
        scales = rows.abs().amax(-1, keepdim=True) / 127
        return (rows / scales).round().char().flatten(-2)[..., : x.shape[-1]], scales.squeeze(-1)

    def decode(self, payload, length, dtype, noise):
        return payload[0].to(dtype) * payload[1].repeat_interleave(1024, -1)[..., :length]


class MyTopK(Codec):
    name = "my_topk"
    reduction = "gather"

    def encode(self, x, noise):
        indices = x.abs().topk(-(-x.shape[-1] // 100)).indices
        return x.gather(-1, indices), indices.int()

    def decode(self, payload, length, dtype, noise):
        values, indices = payload
        return values.new_zeros(*values.shape[:-1], length).scatter(-1, indices.long(), values)


def select_compressor(compressor):
    return {"compression": {"replicas": compressor}}


def select_codec(codec):
    return {"wire": {"grads": codec}}


PAIRS = {
    "adamw": [{"optimizer": AdamW(lr=0.01)}, {"optimizer": MyAdamW(lr=0.01)}],
    "muon": [
        {"optimizer": {"name": "muon", "lr": 0.01, "form": "gather", "ns_dtype": "bfloat16"}},
        {"optimizer": MyMuon(lr=0.01)},
    ],
    "orth_dion": [
        {"optimizer": {"name": "orth_dion", "lr": 0.01, "rank": 16}},
        {"optimizer": SimpleOrthDion(lr=0.01, rank=16)},
    ],
    "powersgd": list(map(select_compressor, [{"name": "powersgd", "rank": 2, "matrices": "shard"}, MyPowerSGD()])),
    "int8": list(map(select_codec, ["int8(rounding=nearest)", f"{__name__}:MyInt8"])),
    "topk": list(map(select_codec, ["topk", f"{__name__}:MyTopK"])),
}


def time_method(changes, mesh, device, width):
    """Return the seconds of a step's compute outside the passes."""
    workload = {
        "name": "decoder",
        "width": width,
        "depth": 2,
        "heads": 4,
        "kv_heads": 4,
        "hidden": 2 * width,
        "vocabulary": 256,
        "context": 16,
    }
    settings = {"optimizer": AdamW(lr=0.01), "mesh": {"replicas": mesh[0], "shards": mesh[1]}, **changes}
    estimate = plan(Scenario(steps=1, workload=workload, compute={"device": device}, **settings))
    return estimate.busy["optimizer"] + estimate.compressing


@pytest.mark.slow(quick=8)
@pytest.mark.cover("pairs")
@pytest.mark.parametrize(("device", "width"), [("cpu-core", 64), ("cpu-core", 1024), ("h100", 64), ("h100", 4096)])
@pytest.mark.parametrize("mesh", [(2, 4), (4, 1), (3, 2)], ids=str)
@pytest.mark.parametrize("name", PAIRS)
def test_a_plain_copy_is_timed_within_a_tenth_of_the_built_in_method(name, mesh, device, width):
    built_in, copy = (time_method(changes, mesh, device, width) for changes in PAIRS[name])
    assert 1 / 1.1 < built_in / copy < 1.1
