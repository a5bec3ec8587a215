"""A script for four gloo ranks that trains each of :data:`CASES` across a checkpoint, and saves losses and bytes."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

from scenarios.scripts import orth_dion as example
from simdist._src.worker.codecs import Cast
from simdist.aggregation import Compression
from simdist.optim import OrthDion
from tests.extras.real_jobs.rank_checks import catch_error, save_and_load

STEPS = 3
SETTINGS = {"lr": 0.02, "rank": 2, "auxiliary": {"lr": 0.01}}


class OwnCodec(Cast):
    name = "own_codec"
    dtype = torch.float16


class OwnCompression(Compression):
    """Sends half of the residual in each step, which it updates in place."""

    name: str = "own_compression"

    def init(self, link, x):
        return x

    async def mean(self, x, state, link):
        return await link.axis.mean(state.add_(x).mul_(0.5)), state


CASES = {
    "example": example.COMPRESSED,
    "stateful": {
        "wire": {"factors": "qsdp(bucket=8)"},
        "compression": {"groups": {"head": "powersgd(matrices=whole)", "*": "error_feedback(codec=sign)"}},
    },
    "own": {
        "factor_codec": "tests.extras.real_jobs.encoded_checks:OwnCodec",
        "compression": "tests.extras.real_jobs.encoded_checks:OwnCompression",
    },
    "gathered": {"wire": {"factors": "topk(fraction=0.9)"}, "compression": "geometric_median"},
    "variable": {"wire": {"factors": "threshold(relative=0.1)"}},
    "summed": {"wire": {"factors": "randk(fraction=0.9, values=fp64)"}},
    "owners": {"orthonormalization": "all_to_all"},
    "casts": {"wire": {"grads": "bf16", "factors": "bf16"}},
}
#: A scenario would also apply wire.grads to FSDP's reduce-scatter.
RUNS = [(name, shards) for name in CASES for shards in (1, 2) if (name, shards) != ("casts", 2)]
#: Without replicas, three of the four shards own no matrix.
RUNS += [(name, 4) for name in ("variable", "summed", "owners")]


def make_model():
    """Return a model whose rows two shards do not divide."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(63, 4), nn.Flatten(), nn.Linear(8, 11), nn.Tanh(), nn.Linear(11, 11))


def make_data():
    tokens = torch.randint(63, (200, 2), generator=torch.Generator().manual_seed(0))
    return TensorDataset(tokens, tokens[:, 0] % 11)


def count_bytes(record):
    """Make each collective call ``record(group, bytes that a rank sends for it on a ring)``."""

    def wrap(collective, share):
        def counted(*arguments, group=None, **options):
            if tensors := [x for x in arguments if isinstance(x, torch.Tensor)]:
                record(group, share(dist.get_world_size(group)) * tensors[-1].nbytes)
            return collective(*arguments, group=group, **options)

        return counted

    def all_to_all(out, x, received=None, sent=None, *, group, collective=dist.all_to_all_single, **options):
        kept = sent is None or sent[dist.get_rank(group)]
        record(group, x.nbytes - (x[0].nbytes if kept else 0))
        return collective(out, x, received, sent, group=group, **options)

    dist.all_to_all_single = all_to_all

    shares = {
        "all_reduce": lambda n: 2 * (n - 1) / n,
        "all_gather_single all_gather_into_tensor": lambda n: n - 1,
        "reduce_scatter_single reduce_scatter_tensor": lambda n: (n - 1) / n,
        "reduce broadcast": lambda n: (n - 1) / n,  # the mean over the ranks
    }
    for names, share in shares.items():
        for name in set(names.split()).intersection(vars(dist)):
            setattr(dist, name, wrap(getattr(dist, name), share))


def train(options, mesh, sent, folder):
    model = make_model().double()
    model = DistributedDataParallel(model) if mesh is None else fully_shard(model, mesh=mesh["shard"])
    options = {"replicas": model if mesh is None else mesh["replicate"], **SETTINGS, **options}
    optimizer = OrthDion(model, **options)
    batches = example.TensorBatches(make_data().tensors, 0.1, 0, 4, 0, torch.float64, "cpu")
    steps = []
    for step in range(1, STEPS + 1):
        tokens, targets = batches.batch(dist.get_rank(), step)
        loss = example.compute_loss(model(tokens), targets)
        loss.backward()
        sent.clear()
        optimizer.step()
        steps.append((loss.item(), sum(sent), sum(optimizer.sent_bytes.values())))
        optimizer.zero_grad()
        if step == 1:
            optimizer = resume(model, optimizer, OrthDion(model, **options), None if mesh is None else folder)
    return steps


def resume(model, old, new, folder):
    if folder is None:
        new.load_state_dict(save_and_load(old.state_dict()))
        return new
    dcp.save(get_optimizer_state_dict(model, old), checkpoint_id=folder)
    state = get_optimizer_state_dict(model, new)
    dcp.load(state, checkpoint_id=folder)
    set_optimizer_state_dict(model, new, state)
    return new


def main(folder):
    dist.init_process_group("gloo")
    sent = []
    count_bytes(lambda group, size: sent.append(size))
    meshes = {1: None}
    for shards in (2, 4):
        meshes[shards] = init_device_mesh("cpu", (4 // shards, shards), mesh_dim_names=("replicate", "shard"))
    found = {
        (name, shards): train(CASES[name], meshes[shards], sent, folder / f"{name}{shards}") for name, shards in RUNS
    }
    optimizer = OrthDion(make_model(), replicas=dist.group.WORLD, compression="error_feedback", **SETTINGS)
    states = [optimizer.state_dict(), optimizer.merged_state_dict()]
    dist.broadcast_object_list(states)
    found["foreign state"] = catch_error(lambda: optimizer.load_state_dict(states[0]))
    found["merged state"] = catch_error(lambda: optimizer.load_state_dict(states[1]))
    found["no replicas"] = catch_error(lambda: OrthDion(make_model(), compression="powersgd", **SETTINGS))
    torch.save(found, folder / f"{dist.get_rank()}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
