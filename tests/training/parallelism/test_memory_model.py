"""Compare the memory of a step with PyTorch's FSDP2 memory tracker."""

from __future__ import annotations

from fnmatch import fnmatch
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode, unset_fake_temporarily
from torch.distributed._tools.fsdp2_mem_tracker import FSDPMemTracker
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.fsdp._fully_shard import _fully_shard

from simdist._src.base.compute_types import Checkpointing
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.memory import CHECKPOINTING_MODES, PeakMemory
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.models.activation_memory import with_checkpointing
from simdist._src.worker.codecs import native
from tests.training.parallelism import memory_models
from tests.training.parallelism.real_fsdp import fake_processes

FILE = Path(memory_models.__file__)
SHARDS = 8
#: modules of the file, and their units
MODELS = {
    "Transformer": ["blocks.*"],
    "LanguageModel": ["blocks.*"],
    "Wide": ["blocks.*"],
    "Images": ["blocks.*"],
    "Nested": ["inner", "inner.blocks.*"],
    "Encoder": ["blocks.*"],
}


@cache
def planned(name: str, dtype: torch.dtype, reshard: int | None = None) -> PeakMemory:
    """One plan says it of all ways to checkpoint."""
    changes = {
        "mesh.shards": SHARDS,
        "mesh.reshard_after_forward": reshard,
        "wire.params": native(dtype),
        "precision.param_dtype": str(dtype).removeprefix("torch."),
        "precision.output_dtype": "unchanged",
        "compute.software": "eager",  # the tracked step calls PyTorch's own cross-entropy
        "workload.units": MODELS[name],
    }
    (scenario,) = build_plan_scenarios(f"{FILE}:{name}", changes, {}).values()
    return plan(scenario).memory


def tracked(name: str, way: Checkpointing, dtype: torch.dtype, reshard: int | None = None) -> int:
    """Return the most bytes that PyTorch's tracker sees in the second step of AdamW under ``fully_shard``."""
    with fake_processes(SHARDS):
        mesh = init_device_mesh("cpu", (SHARDS,))
        # FSDP2 builds the smaller mesh from a tensor of ranks, which needs values.
        build_mesh = unset_fake_temporarily()(_fully_shard._get_post_forward_mesh_info)
        with FakeTensorMode(), patch.object(_fully_shard, "_get_post_forward_mesh_info", build_mesh):
            module: nn.Module = getattr(memory_models, name)()
            units = [one for one, _ in module.named_modules() if any(matches(one, unit) for unit in MODELS[name])]
            for one in units:
                unit: Any = module.get_submodule(one)
                unit.forward = with_checkpointing(unit.forward, way)
            policy = MixedPrecisionPolicy(param_dtype=dtype, reduce_dtype=torch.float32)
            for unit in reversed(units):
                fully_shard(module.get_submodule(unit), mesh=mesh, mp_policy=policy, reshard_after_forward=reshard)
            fully_shard(module, mesh=mesh, mp_policy=policy, reshard_after_forward=reshard)
            optimizer = torch.optim.AdamW(module.parameters())
            x = module.example_inputs()  # type: ignore[operator]  # all cases have it
            tracker = FSDPMemTracker(module, optimizer)
            tracker.track_inputs((x,))
            for _ in range(2):
                tracker.reset_mod_stats()
                with tracker:
                    out = module(x)
                    judged(out).backward()
                    optimizer.step()
                    optimizer.zero_grad()
                del out
            (found,) = tracker.get_tracker_snapshot("peak").values()
            return int(found["Total"])


def judged(out: Tensor) -> Tensor:
    """What a plan assumes of a module that returns no loss."""
    if out.ndim == 0:
        return out
    scores = out.flatten(0, -2)
    return F.cross_entropy(scores, torch.zeros(len(scores), dtype=torch.int64))


def matches(name: str, pattern: str) -> bool:
    return fnmatch(name, pattern) and name.count(".") == pattern.count(".")


CASES = [
    (name, dtype, way)
    for name in MODELS
    for way in CHECKPOINTING_MODES
    for dtype in (torch.float32, torch.bfloat16)
    # torch itself refuses selective checkpoints around fully_shard
    if (name, way) != ("Nested", "selective")
]


@pytest.mark.external
@pytest.mark.filterwarnings("ignore:FSDP2-wrapped module .* returned a view tensor:UserWarning")
@pytest.mark.parametrize(("name", "dtype", "way"), CASES, ids=str)
@pytest.mark.slow
def test_peak_memory_matches_the_fsdp2_memory_tracker(name: str, dtype: torch.dtype, way: Checkpointing) -> None:
    assert planned(name, dtype).in_use(way) == pytest.approx(tracked(name, way, dtype), rel=0.04)


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:FSDP2-wrapped module .* returned a view tensor:UserWarning")
@pytest.mark.parametrize(
    ("name", "dtype", "way", "size"),
    [("Wide", torch.bfloat16, "none", 2), ("LanguageModel", torch.float32, "full", 4)],
    ids=str,
)
def test_secondary_shards_match_the_fsdp2_memory_tracker(
    name: str, dtype: torch.dtype, way: Checkpointing, size: int
) -> None:
    assert planned(name, dtype, size).in_use(way) == pytest.approx(tracked(name, way, dtype, size), rel=1e-3)
