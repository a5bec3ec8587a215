"""Measure the peak memory of a job with ``build_optimizer`` on two gloo ranks, or plan it.

Usage: ``python -m analysis.benchmarks.sides.planned_memory job|plan METHOD WIDTH DEPTH FOLDER``
"""

from __future__ import annotations

import gc
import json
import sys
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoConfig, AutoModelForCausalLM

import simdist
from analysis.benchmarks.sides.optimizer_step import RANK_FRACTION, RANKS, read_memory, run_ranks
from simdist.optim import build_optimizer

CONTEXT = 128
_ORTH_DION = {"name": "orth_dion", "lr": 0.01, "rank_fraction": RANK_FRACTION}
METHODS: dict[str, dict[str, Any]] = {
    "adamw": {"optimizer": {"name": "adamw", "lr": 0.001}},
    "orth_dion": {"optimizer": _ORTH_DION},
    "buckets": {"optimizer": _ORTH_DION, "overlap": {"policy": "dataflow", "buckets": 8}},
    "muloco": {"optimizer": {"name": "muon", "lr": 0.01}, "schedule": {"name": "muloco", "every": 2}},
}


def describe_llama(width: int, depth: int) -> dict[str, int]:
    """Return the configuration of a Llama model."""
    sizes = {"hidden_size": width, "intermediate_size": 3 * width, "vocab_size": max(256, 8 * width)}
    return {**sizes, "num_hidden_layers": depth, "num_attention_heads": 4, "num_key_value_heads": 4}


def make_scenario(method: str, config: dict[str, int]) -> simdist.Scenario:
    """Return the scenario that is both planned and trained."""
    workload = {"name": "transformers", "model": "llama", "config": config, "context": CONTEXT, "batch": 1}
    common = {"steps": 3, "workload": workload, "mesh": {"replicas": RANKS}, "compute": {"software": "eager"}}
    return simdist.Scenario.from_dict(common | METHODS[method])


def train(method: str, config: dict[str, int]) -> int:
    """Train one rank under DDP, and return by how many bytes its resident set has grown at the peak."""
    scenario = make_scenario(method, config)
    gc.collect()
    before = read_memory("VmRSS")
    Path("/proc/self/clear_refs").write_text("5", encoding="utf-8")  # resets the peak
    llama = AutoModelForCausalLM.from_config(AutoConfig.for_model("llama", **config))
    model = DistributedDataParallel(llama)
    optimizer, _ = build_optimizer(scenario, model)
    for _ in range(scenario.steps):
        tokens = torch.randint(config["vocab_size"], (1, CONTEXT))
        model(input_ids=tokens, labels=tokens, use_cache=False).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return read_memory("VmHWM") - before


def measure(method: str, config: dict[str, int]) -> None:
    """Print the first rank's peak."""
    train(method, describe_llama(32, 1))  # loads the libraries
    peak = train(method, config)
    if dist.get_rank() == 0:
        print(json.dumps({"peak_bytes": peak}))


if __name__ == "__main__":
    llama_config = describe_llama(int(sys.argv[3]), int(sys.argv[4]))
    if sys.argv[1] == "plan":
        print(json.dumps({"peak_bytes": simdist.plan(make_scenario(sys.argv[2], llama_config)).memory.in_use()}))
    else:
        run_ranks(partial(measure, sys.argv[2], llama_config), Path(sys.argv[5]))
