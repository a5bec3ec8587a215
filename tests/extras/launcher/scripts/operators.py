"""Prints what the launcher's counter and FlopCounter count. It has its own process, because the kernels stay."""

import json

import torch
from torch import nn
from torch.utils.flop_counter import register_flop_formula

from simdist._src.extras.launcher.rank.compiled_regions import CompiledRegions
from simdist._src.extras.launcher.rank.operator_counter import OperatorCounter, register_kernels
from simdist._src.models.flops import FlopCounter

register_kernels()


@torch.library.custom_op("script::declared", mutates_args=())
def declared(x: torch.Tensor) -> torch.Tensor:
    return x + 1


@torch.library.custom_op("script::opaque", mutates_args=())
def opaque(x: torch.Tensor) -> torch.Tensor:
    return x + 1


register_flop_formula(torch.ops.script.declared)(lambda x, out_shape: 7 * x[0])


def train(module, *shape):
    out = module(torch.randn(shape))
    (out[0] * 2.0).square().sum().backward()


CASES = {
    "attention": lambda n: train(nn.TransformerEncoderLayer(16, 2, 32, 0.0), n, 2, 16),
    "convolution": lambda n: train(nn.Sequential(nn.Conv2d(2, 4, 3), nn.BatchNorm2d(4)), n, 2, 6, 6),
    "recurrent": lambda n: train(nn.LSTM(8, 8), n, 2, 8),
    "dot": lambda n: torch.ones(n, requires_grad=True).dot(torch.ones(n)).backward(),
    "matrix by vector": lambda n: train(torch.ones(4, n, requires_grad=True).mv, n),
    "factorization": lambda n: torch.linalg.svd(torch.linalg.qr(torch.randn(9, n)).Q),
    "inference": torch.inference_mode()(lambda n: nn.Linear(8, 8)(torch.einsum("ab,cb", *torch.ones(2, 8, n)))),
    "autocast": torch.autocast("cpu")(lambda n: train(nn.Linear(8, 8), n, 8)),
    "custom": lambda n: opaque(declared(torch.ones(n))),
}

counter = OperatorCounter(CompiledRegions())
reads = []
results = {}
counter.start(lambda: reads.append(1))
for name, case in CASES.items():
    for size in (3, 5):
        with counter.pause(), FlopCounter() as reference:
            case(size)
        counter.flops.clear()
        case(size)
        results[f"{name} {size}"] = sum(counter.flops.values()), reference.flops
reads.clear()
one = torch.tensor(1.0)
torch.zeros(3).masked_fill(one > 0, one)  # only the CPU's kernel reads the value
assert one.item()
assert one
print(json.dumps({"flops": results, "unknown": sorted(counter.unknown), "reads": len(reads)}))
