"""Time one optimizer's update of a decoder's hidden matrices, in float32, beside the time that a plan gives it.

Usage: ``python -m analysis.benchmarks.sides.gpu_updates OWNER METHOD WIDTH HIDDEN DEPTH DEVICE [tf32]``
"""

from __future__ import annotations

import json
import os
import sys
import time
from importlib import import_module
from typing import Any

import torch
from torch import nn

import simdist
from analysis.benchmarks.case import WARM_UP
from simdist._src.training.optimizers import optimizers
from simdist.optim import RuleOptimizer

STEPS = WARM_UP + 9
METHODS: dict[str, dict[str, Any]] = {
    "orth_dion/4": {"name": "orth_dion", "rank_fraction": 1 / 4, "form": "momentum"},
    "orth_dion/16": {"name": "orth_dion", "rank_fraction": 1 / 16, "form": "momentum"},
    "muon": {"name": "muon"},
    "adamw": {"name": "adamw"},
}
#: Settings of every optimizer.
SHARED: dict[str, Any] = {"lr": 0.01, "weight_decay": 0.1}


def build_peer(params: list[nn.Parameter], method: dict[str, Any]) -> torch.optim.Optimizer:
    if "rank_fraction" in method:
        dion = import_module("dion")  # not a dependency
        optimizer: torch.optim.Optimizer = dion.Dion(params, rank_fraction=method["rank_fraction"], **SHARED)
        return optimizer
    if method["name"] == "muon":
        return torch.optim.Muon(params, **SHARED)
    return torch.optim.AdamW(params, fused=True, **SHARED)


def plan_update(method: dict[str, Any], width: int, hidden: int, depth: int, tf32: bool) -> float:
    """Return the planned seconds of the update on one H200. The vocabulary is too small to count."""
    workload = {"name": "decoder", "width": width, "hidden": hidden, "depth": depth, "heads": 1, "vocabulary": 256}
    scenario = simdist.Scenario.from_dict(
        {"workload": workload, "optimizer": method | SHARED, "compute": {"device": "h200", "tf32": tf32}}
    )
    plan: Any = simdist.plan(scenario, {"mesh.shards": 1})
    return float(plan.to_dict()["busy_seconds"]["optimizer"])


def measure(owner: str, name: str, width: int, hidden: int, depth: int, device: str, tf32: bool) -> dict[str, Any]:
    """Return the seconds of each step, and the peak of the memory beyond the weights and gradients."""
    torch.set_float32_matmul_precision("high" if tf32 else "highest")
    torch.manual_seed(0)
    method = METHODS[name]
    shapes = [*[(width, width)] * 4, (hidden, width), (hidden, width), (width, hidden)] * depth
    params = [nn.Parameter(0.02 * torch.randn(shape, device=device)) for shape in shapes]
    grads = [torch.empty_like(param) for param in params]
    is_gpu = device == "cuda"
    if is_gpu:
        torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated() if is_gpu else 0
    if owner == "peer":
        optimizer = build_peer(params, method)
    else:
        optimizer = RuleOptimizer(params, optimizers.get(method["name"])(**method, **SHARED))

    def read_clock() -> float:
        if is_gpu:
            torch.cuda.synchronize()
        return time.perf_counter()

    seconds = []
    for _ in range(STEPS):
        for param, grad in zip(params, grads, strict=True):
            param.grad = grad.normal_()
        began = read_clock()
        optimizer.step()
        seconds.append(read_clock() - began)
    return {"step_seconds": seconds, "added_bytes": torch.cuda.max_memory_allocated() - before if is_gpu else 1}


if __name__ == "__main__":
    os.environ["TORCHDYNAMO_DISABLE"] = "1"  # microsoft/dion would compile its kernels, and ours does not
    owner, name, *sizes, device = sys.argv[1:7]
    width, hidden, depth = map(int, sizes)
    tf32 = sys.argv[7:] == ["tf32"]
    planned = {} if owner == "peer" else {"planned_seconds": plan_update(METHODS[name], width, hidden, depth, tf32)}
    print(json.dumps(measure(owner, name, width, hidden, depth, device, tf32) | planned))
