"""A script for four gloo ranks that saves each recipe on one mesh, by each route, and resumes it on another."""

import sys
import warnings
from functools import partial
from itertools import product
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_optimizer_state_dict,
    set_optimizer_state_dict,
)
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from simdist import optimizers
from simdist._src.training.optimizers.torch_bridge.adapter import wrap_torch_optimizer
from simdist.errors import InputError
from simdist.optim import OrthDion, RuleOptimizer

ORTH_DION = partial(OrthDion, lr=0.02, rank=2, auxiliary={"lr": 0.01})
TABLES = {"embedding": "touched_rows(codec=int4)", "head": "error_feedback(codec=int4)"}
POWERSGD = {"name": "powersgd", "rank": 1, "matrices": "whole"}
RECIPES = {
    "orth_dion": ORTH_DION,
    "4-bit": partial(ORTH_DION, form="momentum", factor_codec="int4(bucket=8)", compression={"groups": TABLES}),
    "powersgd": partial(RuleOptimizer, rule=optimizers.AdamW(lr=0.01), compression=POWERSGD),
    # Its residual is still zero when it is saved.
    "onebit_adam": partial(RuleOptimizer, rule=optimizers.OneBitAdam(lr=0.01, warmup_steps=3)),
    "torch": partial(RuleOptimizer, rule=wrap_torch_optimizer(torch.optim.AdamW)(lr=0.01)),
}
#: Replicas and shards. ``hsdp`` gives FSDP2 both dimensions of the mesh, and ``shards`` only one. In ``pairs``, each
#: replica is two DDP ranks.
MESHES = {"ddp": (4, 1), "shards": (2, 2), "hsdp": (2, 2), "fsdp": (1, 4), "pairs": (2, 1)}
MOVES = [
    *((mesh, mesh) for mesh in ("ddp", "shards", "hsdp", "fsdp")),
    *(("ddp", "hsdp"), ("shards", "ddp"), ("hsdp", "fsdp"), ("fsdp", "ddp"), ("hsdp", "pairs")),
]
#: How the state is stored, whether the ranks consolidate it first, and PyTorch's options.
ROUTES = {
    "file per rank": ("rank files", False, None),
    "file of rank 0": ("one file", False, None),
    "consolidated file": ("one file", True, None),
    "distributed": ("distributed", False, {}),
    "distributed, cleared": ("cleared", False, {}),
    "distributed, consolidated": ("distributed", True, {}),
    "distributed, flattened": ("distributed", False, {"flatten_optimizer_state_dict": True}),
    "distributed, offloaded": ("distributed", False, {"cpu_offload": True}),
    "distributed, full": ("distributed", False, {"full_state_dict": True}),
    "converted": ("converted", False, {"full_state_dict": True}),
    "full": ("one file", False, {"full_state_dict": True}),
    "full, consolidated": ("one file", True, {"full_state_dict": True}),
    "broadcast": ("broadcast", False, {"full_state_dict": True, "broadcast_from_rank0": True}),
    "broadcast, consolidated": ("broadcast", True, {"full_state_dict": True, "broadcast_from_rank0": True}),
}
#: Routes that differ from an earlier one only in how they load.
SAVED_BY = {"distributed, cleared": "distributed", "broadcast": "full", "broadcast, consolidated": "full, consolidated"}
QUICK_RUNS = [("4-bit", ("hsdp", "hsdp")), ("4-bit", ("hsdp", "pairs")), ("orth_dion", ("ddp", "hsdp"))]
#: Without replicas, there is nothing to compress.
ALL_RUNS = [run for run in product(RECIPES, MOVES) if "fsdp" not in run[1] or run[0] in ("orth_dion", "torch")]


def build(recipe, mesh_name, meshes, weights=None):
    """Return a model whose rows the shards do not divide, and its optimizer."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(13, 4), nn.Flatten(), nn.Linear(8, 11, bias=False), nn.Tanh(), nn.Linear(11, 9))
    model.double()
    if weights is not None:
        nn.utils.vector_to_parameters(weights.clone(), model.parameters())
    replicas, shards = MESHES[mesh_name]
    mesh = meshes[replicas, 4 // replicas]
    if shards == 1:
        model = DistributedDataParallel(model, process_group=None if replicas == 4 else mesh["shard"].get_group())
    else:
        fully_shard(model, mesh=mesh if mesh_name == "hsdp" else mesh["shard"])
    return model, RECIPES[recipe](model, replicas=mesh["replicate"] if mesh_name in ("shards", "pairs") else model)


def train(model, optimizer, steps):
    for step in steps:
        tokens = torch.randint(13, (4, 2), generator=torch.Generator().manual_seed(10 * step + dist.get_rank()))
        nn.functional.cross_entropy(model(tokens), tokens.sum(1) % 9).backward()
        optimizer.step()
        optimizer.zero_grad()
    whole = [x.full_tensor() if isinstance(x, DTensor) else x for x in model.parameters()]
    return nn.utils.parameters_to_vector(whole).detach()


def get_state(model, optimizer, options):
    if options is None:
        return optimizer.state_dict()
    return get_optimizer_state_dict(model, optimizer, options=StateDictOptions(**options))


def save(model, optimizer, storage, options, path):
    state = get_state(model, optimizer, {} if storage == "converted" else options)
    if storage in ("distributed", "converted"):
        dcp.save(state, checkpoint_id=path)
        if storage == "converted" and dist.get_rank() == 0:
            dcp_to_torch_save(path, f"{path}-0.pt")
    elif storage == "rank files" or dist.get_rank() == 0:
        torch.save(state, f"{path}-{dist.get_rank()}.pt")


def load(model, optimizer, storage, options, path):
    if storage == "cleared":
        optimizer.state.clear()  # PyTorch then takes a step with zero gradients
    if storage in ("distributed", "cleared"):
        state = get_state(model, optimizer, options)
        dcp.load(state, checkpoint_id=path)
    elif storage == "broadcast" and dist.get_rank():
        state = {}
    else:
        state = torch.load(f"{path}-{dist.get_rank() if storage == 'rank files' else 0}.pt")
    if options is None:
        optimizer.load_state_dict(state)
    else:
        set_optimizer_state_dict(model, optimizer, state, options=StateDictOptions(**options))


def attempt(function, *arguments):
    """Return the first error that any rank raises, or None."""
    errors = [None] * dist.get_world_size()
    try:
        function(*arguments)
        error = None
    except (InputError, dcp.CheckpointException, KeyError, NotImplementedError, AssertionError) as caught:
        error = f"{type(caught).__name__}: {caught}"
    dist.all_gather_object(errors, error)
    return next(filter(None, errors), None)


def resume_by_each_route(recipe, move, meshes, folder):
    """Return the uninterrupted run's update, and for each route the update or the error."""
    model, optimizer = build(recipe, move[0], meshes)
    weights = train(model, optimizer, range(2))
    found = {}
    for route, (storage, consolidates, options) in sorted(ROUTES.items(), key=lambda item: item[1][1]):
        if route in SAVED_BY:
            found[route] = found[SAVED_BY[route]]
            continue
        if consolidates:
            optimizer.consolidate_state_dict()
        found[route] = attempt(save, model, optimizer, storage, options, folder / route)
    expected = train(model, optimizer, range(2, 4)) - weights
    for route, (storage, _, options) in ROUTES.items():
        model, optimizer = build(recipe, move[1], meshes, weights)
        error = found[route] or attempt(load, model, optimizer, storage, options, folder / SAVED_BY.get(route, route))
        found[route] = error or train(model, optimizer, range(2, 4)) - weights
    return expected, found


def main(folder, runs):
    dist.init_process_group("gloo")
    warnings.filterwarnings("error", module="simdist")
    warnings.filterwarnings("ignore", "compression: .* (averaged|warm start)")
    meshes = {
        shape: init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
        for shape in ((4, 1), (2, 2), (1, 4))
    }
    found = {}
    for index, run in enumerate(runs):
        (folder / str(index)).mkdir(exist_ok=True)
        found[run] = resume_by_each_route(*run, meshes, folder / str(index))
    torch.save(found, folder / f"{dist.get_rank()}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(
        Path(sys.argv[1]), QUICK_RUNS if sys.argv[2] == "quick" else [run for run in ALL_RUNS if run[0] == sys.argv[2]]
    )
