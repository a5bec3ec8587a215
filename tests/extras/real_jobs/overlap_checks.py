"""A script for four gloo ranks that runs training loops with and without ``buckets``, and saves what each did."""

import sys
import warnings
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from simdist.optim import OrthDion, RuleOptimizer
from simdist.optimizers import AdamW
from tests.extras.real_jobs.encoded_checks import count_bytes
from tests.extras.real_jobs.rank_checks import save_and_load

STEPS = 5
#: The overlap starts in step 2, and the gradient is zero in step 3. These loops end one step later.
FEWER_STEPS = {"plain": 3, "zero gradient": 4}
BUCKETS = 4
DEPTH = 7
WIDTH = 12
RANK = 2
SETTINGS = {"lr": 0.02, "rank": RANK, "auxiliary": {"lr": 0.01}}
TABLES = {"groups": {"embedding": "touched_rows", "head": "error_feedback(codec=topk)"}}
METHODS = {
    "orth_dion": lambda model, **options: OrthDion(model, **SETTINGS, **options),
    "recipe": lambda model, **options: OrthDion(model, **SETTINGS, factor_codec="bf16", compression=TABLES, **options),
    "adamw": lambda model, **options: RuleOptimizer(model, AdamW(lr=0.01), **options),
    "powersgd": lambda model, **options: RuleOptimizer(model, AdamW(lr=0.01), compression="powersgd", **options),
}
#: Loops that change something between the backward pass and the step, in every step.
SPOILING_LOOPS = ["clip", "edit data on one rank", "late rate", "negate", "edit state"]
HARMLESS_LOOPS = ["late decay", "no_sync", "growing batch", "skip", "reload", "one cycle", "new rank", "dropout"]
QUICK_RUNS = [
    ("orth_dion", "plain", (2, 1)),
    ("recipe", "plain", (2, 2)),
    ("recipe", "edit data on one rank", (2, 1)),
    ("recipe", "growing batch", (2, 1)),
    ("orth_dion", "zero gradient", (2, 2)),
]
ALL_RUNS = [
    *((method, "plain", mesh) for method in METHODS for mesh in [(2, 1), (2, 2)]),
    ("orth_dion", "plain", (4, 1)),
    *(("recipe", loop, (2, 1)) for loop in (*SPOILING_LOOPS, *HARMLESS_LOOPS)),
    ("recipe", "edit data on one rank", (2, 2)),
    ("orth_dion", "zero gradient", (2, 2)),
]


class Model(nn.Module):
    def __init__(self, recomputes):
        super().__init__()
        self.recomputes = recomputes
        self.embed = nn.Embedding(32, WIDTH)
        layers = ([nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Dropout(0.1 * recomputes)] for _ in range(DEPTH))
        self.blocks = nn.ModuleList(nn.Sequential(*block) for block in layers)
        self.head = nn.Linear(WIDTH, 32, bias=False)

    def forward(self, tokens):
        x = self.embed(tokens)
        for block in self.blocks:
            x = x + (checkpoint(block, x, use_reentrant=False) if self.recomputes else block(x))
        return self.head(x)


class Traffic:
    """The collectives that the optimizer issues between replicas, as (process group, bytes sent on a ring)."""

    def __init__(self):
        self.peers = None
        self.calls = []
        count_bytes(self._record)

    def _record(self, group, size):
        if dist.get_process_group_ranks(group) == self.peers:
            self.calls.append((group.group_name, size))


def wrap_model(shape, mesh, recomputes):
    """Return the model on (replicas, shards), its ``replicas`` and their group. Two DDP replicas run twice."""
    torch.manual_seed(0)
    model = Model(recomputes).double()
    if shape[1] == 1:
        group = dist.group.WORLD if shape[0] == 4 else mesh["replicate"].get_group()
        model = DistributedDataParallel(model, process_group=group)
        return model, model, group
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh["shard"])
    return model, mesh["replicate"], mesh["replicate"].get_group()


def spoil(loop, model, optimizer, step):
    last = list(model.parameters())[-2]
    if loop == "clip":
        nn.utils.clip_grad_norm_(model.parameters(), 0.01)
    elif loop == "edit data on one rank" and dist.get_rank() < 2:
        with torch.no_grad():
            getattr(last.grad, "_local_tensor", last.grad).data.mul_(2)
    elif loop == "negate":
        last.grad.data.neg_()
    elif loop == "late rate":
        optimizer.param_groups[0]["lr"] = 0.02 / step
    elif loop == "late decay":
        last.data.mul_(0.9)
    elif loop == "edit state":
        optimizer.state[last]["mean"].mul_(0.5)


def train(method, loop, shape, mesh, traffic, **options):
    model, replicas, group = wrap_model(shape, mesh, loop == "dropout")
    traffic.peers = dist.get_process_group_ranks(group)
    optimizer = METHODS[method](model, replicas=replicas, **options)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.02, STEPS + 1) if loop == "one cycle" else None
    data = torch.Generator().manual_seed(dist.get_rank())
    calls = []
    for step in range(1, FEWER_STEPS.get(loop, STEPS) + 1):
        traffic.calls = []
        passes = {"no_sync": 2, "growing batch": 1 + (step > 2)}.get(loop, 1)
        for index in range(passes):
            tokens = torch.randint(32, (4,), generator=data)
            with model.no_sync() if loop == "no_sync" and index == 0 else nullcontext():
                loss = nn.functional.cross_entropy(model(tokens), tokens.roll(1))
                (loss * ((loop, step) != ("zero gradient", 3))).backward()
        spoil(loop, model, optimizer, step)
        if (loop, step) != ("skip", 2):
            optimizer.step()
        optimizer.zero_grad()
        calls.append(traffic.calls)
        if scheduler:
            scheduler.step()
        if (loop, step) == ("reload", 2):
            optimizer.load_state_dict(save_and_load(optimizer.state_dict()))
        if (loop, step) == ("zero gradient", 2):
            for state in optimizer.state.values():
                state.get("buffer", torch.empty(0)).zero_()
        if (loop, step) == ("new rank", 2):
            optimizer.param_groups[0]["rank"] = RANK + 1
    params = [getattr(param, "_local_tensor", param).detach().clone() for param in model.parameters()]
    return {"params": params, "calls": calls, "main group": group.group_name}


def main(folder, runs):
    dist.init_process_group("gloo")
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    traffic = Traffic()
    found = {}
    for run in runs:
        for buckets in (None, 1, BUCKETS) if run[1] == "plain" else (None, BUCKETS):
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                result = train(*run, mesh, traffic, buckets=buckets, one_hop=buckets is not None)
            found[(*run, buckets)] = result | {"warnings": [str(one.message) for one in caught]}
    torch.save(found, folder / f"{dist.get_rank()}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), QUICK_RUNS if sys.argv[2] == "quick" else ALL_RUNS)
