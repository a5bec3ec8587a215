"""A script for two ranks that wraps and edits optimizers. It saves what it finds in the folder that it gets."""

import copy
import pickle
import sys
import warnings
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from accelerate import Accelerator, DistributedType, FullyShardedDataParallelPlugin
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.nn.parallel import DistributedDataParallel

sys.path.insert(0, str(Path(__file__).parents[3]))

from simdist.optim import OrthDion, RuleOptimizer
from simdist.optimizers import AdamW, Muon
from tests.extras.real_jobs.cases import SETTINGS, STEPS, Net, compute_loss, train, train_with_edits
from tests.extras.real_jobs.rank_checks import catch_error

make_orth_dion = partial(OrthDion, **SETTINGS)


def make_zero(*args, **kwargs):
    from torch.distributed.optim import ZeroRedundancyOptimizer  # warns, which would fail pytest's collection

    return ZeroRedundancyOptimizer(*args, **kwargs)


def wrap_fsdp1(model, use_orig_params):
    return FullyShardedDataParallel(model, device_id=torch.device("cpu"), use_orig_params=use_orig_params)


def train_wrapped(wrap, make, optimizer_first=False):
    model = Net()
    optimizer = make(model) if optimizer_first else None
    model = wrap(model)
    return train(model, optimizer or make(model), [dist.get_rank()])


def make_replica():
    model = DistributedDataParallel(Net())
    return model, make_orth_dion(model, replicas=model)


def train_with_overflow(rank):
    (model, optimizer), scaler = make_replica(), torch.amp.GradScaler("cpu")
    for step in range(STEPS):
        optimizer.zero_grad()
        scaler.scale(compute_loss(model, rank, step) * (torch.inf if rank == step == 1 else 1)).backward()
        if step == 0:
            scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()
    return [param.detach() for param in model.parameters()]


def train_with_zero(rank):
    def make():
        groups = RuleOptimizer(model, Muon(lr=0.05)).param_groups
        return make_zero(groups, RuleOptimizer, rule=Muon(lr=0.05))

    model = DistributedDataParallel(Net())
    optimizer, resumed = make(), make()
    train(model, optimizer, [rank], range(2))
    for receiver in range(2):
        optimizer.consolidate_state_dict(receiver)
        if receiver == rank:
            resumed.load_state_dict(optimizer.state_dict())
    return train(model, resumed, [rank], range(2, STEPS))


def train_with_accelerate(rank):
    accelerator, model = Accelerator(cpu=True), Net()
    # accelerate selects FSDP only on accelerators.
    accelerator.state.distributed_type = DistributedType.FSDP
    accelerator.state.fsdp_plugin = FullyShardedDataParallelPlugin(fsdp_version=2)
    model, optimizer = accelerator.prepare(model, make_orth_dion(model))
    assert len(model.hidden.weight.to_local()) < len(model.hidden.weight)
    return train(model, optimizer, [rank])


def resume_from_pickle(model, optimizer, rank):
    """Return the warnings of pickling a scheduler, and the parameters after training on from its optimizer's state."""
    with warnings.catch_warnings(record=True) as caught:
        loaded = pickle.loads(pickle.dumps(torch.optim.lr_scheduler.StepLR(optimizer, 10)))
    other, resumed = make_replica()
    other.load_state_dict(model.state_dict())
    resumed.load_state_dict(loaded.optimizer.state_dict())
    return [str(one.message) for one in caught], train(other, resumed, [rank], range(1, STEPS))


def add_flat_shards():
    optimizer = OrthDion([torch.nn.Parameter(torch.zeros(2))], lr=1, rank=1)
    optimizer.add_param_group({"params": wrap_fsdp1(Net(), False).parameters()})
    optimizer.step()


def main(folder):
    dist.init_process_group("gloo")
    rank, found = dist.get_rank(), {}
    for use_orig_params in (False, True):
        wrap = partial(wrap_fsdp1, use_orig_params=use_orig_params)
        for first in (False, True):
            found["fsdp1", use_orig_params, first] = catch_error(partial(train_wrapped, wrap, make_orth_dion, first))
        found["elementwise", use_orig_params] = (
            train_wrapped(wrap, partial(RuleOptimizer, rule=AdamW(lr=0.01))),
            train_wrapped(wrap, lambda model: torch.optim.AdamW(model.parameters(), 0.01, (0.9, 0.95), weight_decay=0)),
        )
    found["sharded later"] = catch_error(partial(train_wrapped, fully_shard, make_orth_dion, True))
    found["fsdp1 added later"] = catch_error(add_flat_shards)
    found["mixed roles"] = catch_error(lambda: make_zero(Net().parameters(), OrthDion, lr=1, rank=1))
    found["zero"], found["overflow"] = train_with_zero(rank), train_with_overflow(rank)

    sharded = fully_shard(Net())
    found["edited shards"] = train_with_edits(sharded, make_orth_dion(sharded), [rank])
    found["edited replicas"] = train_with_edits(*make_replica(), [rank])

    model, optimizer = make_replica()
    train(model, optimizer, [rank], range(1))
    found["copy"] = train(*copy.deepcopy((model, optimizer)), [rank], range(1, STEPS))
    found["pickle"] = resume_from_pickle(model, optimizer, rank)
    optimizer.param_groups.pop()
    found["removed from ddp"] = catch_error(optimizer.step)
    found["accelerate"] = train_with_accelerate(rank)
    torch.save(found, folder / f"{rank}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
