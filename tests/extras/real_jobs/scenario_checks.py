"""A script for four gloo ranks that trains scenarios through ``build_optimizer``, and resumes them by each route."""

import sys
import warnings
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import simdist
from simdist.optim import build_optimizer
from tests.extras.real_jobs.rank_checks import catch_error, save_and_load
from tests.extras.real_jobs.trainer_checks import (
    BATCH,
    MULOCO,
    ORTH_DION,
    RECIPE,
    VOCABULARY,
    compute_loss,
    draw_batch,
    make_data,
)

STEPS = 6
#: Within the second round of three steps.
SAVED_STEP = 4
ADAMW = {"name": "adamw", "lr": 0.01}
METHODS = {
    "recipe": RECIPE,
    "overlap": {"optimizer": ORTH_DION, "overlap": {"policy": "dataflow", "buckets": 1}},
    "global clipping": {"optimizer": ORTH_DION, "clip_grad_norm": 0.3, "weight_decay_groups": {"1.*": 0.5}},
    "replica clipping": {"optimizer": ADAMW, "clip_grad_norm": 0.3, "clip_grad_scope": "replica"},
    "muloco": MULOCO,
    "diloco": {
        "optimizer": ORTH_DION,
        "schedule": {"name": "diloco", "every": 3},
        "wire": {"outer": "bf16"},
        "clip_grad_norm": 0.3,
    },
    "sparseloco": {"optimizer": ADAMW, "schedule": {"name": "sparseloco", "every": 3}},
    # Its fragments overlap, and two are in flight at the checkpoint.
    "streaming": {
        "optimizer": {"name": "muon", "lr": 0.02},
        "schedule": {"name": "streaming_diloco", "every": 3, "fragments": 3, "delay": 2, "alpha": 0.25},
        "compression": {"replicas": {"name": "error_feedback", "codec": "minmax(bits=2)", "decay": 0.9}},
    },
    "outer orth_dion": {
        "optimizer": ADAMW,
        "schedule": {"name": "muloco", "every": 3, "outer": ORTH_DION, "outer_decay": True},
    },
}
RUNS = [(name, shards) for name in METHODS for shards in (1, 2)]
RESUMED = ["recipe", "muloco", "streaming"]
ROUTES = ["file per rank", "distributed checkpoint", "consolidated"]


def make_model():
    torch.manual_seed(0)
    hidden = [layer for _ in range(3) for layer in (nn.Linear(16, 16), nn.Tanh())]
    return nn.Sequential(nn.Embedding(VOCABULARY, 16), *hidden, nn.Linear(16, VOCABULARY)).double()


def make_scenario(name, shards):
    return simdist.Scenario(
        steps=STEPS,
        dtype="float64",
        workload={
            "name": "module",
            "model": make_model,
            "loss": compute_loss,
            "dataset": make_data,
            "batch": BATCH,
            "sampling": "replacement",  # as the ranks' loop draws
        },
        mesh={"replicas": 2, "shards": shards},
        lr_schedule={"warmup": 2, "shape": "cosine"},
        **METHODS[name],
    )


class Job:
    """A scenario under HSDP on four ranks, or twice under DDP on two."""

    def __init__(self, name, shards, mesh):
        model = make_model()
        self.worker = dist.get_rank() if shards == 2 else mesh["replicate"].get_local_rank()
        if shards == 2:
            self.model = fully_shard(model, mesh=mesh)
        else:
            self.model = DistributedDataParallel(model, process_group=mesh["replicate"].get_group())
        self.optimizer, self.scheduler = build_optimizer(make_scenario(name, shards), self.model)
        self.sent = []

    def train(self, first, last):
        for step in range(first, last + 1):
            tokens, targets = draw_batch(self.worker, step)
            compute_loss(self.model(tokens), targets).backward()
            self.optimizer.step()
            self.scheduler.step()
            self.optimizer.zero_grad()
            self.sent.append(self.optimizer.sent_bytes.get("replicas", 0))
        params = getattr(self.model, "module", self.model).named_parameters()
        return {
            name: x.detach().full_tensor() if hasattr(x, "full_tensor") else x.detach().clone() for name, x in params
        }


def resume(route, saved, job, folder):
    """Continue ``saved`` in ``job``. All replicas load the same model."""
    if route == "file per rank":
        job.model.load_state_dict(save_and_load(saved.model.state_dict()))
        job.optimizer.load_state_dict(save_and_load(saved.optimizer.state_dict()))
    elif route == "distributed checkpoint":
        dcp.save(dict(enumerate(get_state_dict(saved.model, saved.optimizer))), checkpoint_id=folder)
        state = dict(enumerate(get_state_dict(job.model, job.optimizer)))
        dcp.load(state, checkpoint_id=folder)
        set_state_dict(job.model, job.optimizer, model_state_dict=state[0], optim_state_dict=state[1])
    else:
        saved.optimizer.consolidate_state_dict()
        options = StateDictOptions(full_state_dict=True)
        state = [get_state_dict(saved.model, saved.optimizer, options=options)]
        dist.broadcast_object_list(state)
        model_state, optimizer_state = state[0]
        set_state_dict(
            job.model, job.optimizer, model_state_dict=model_state, optim_state_dict=optimizer_state, options=options
        )
    job.scheduler.load_state_dict(save_and_load(saved.scheduler.state_dict()))
    return job.train(SAVED_STEP + 1, STEPS)


def main(folder):
    dist.init_process_group("gloo")
    warnings.filterwarnings("error", module="simdist")
    warnings.filterwarnings("error", "these settings")
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    found = {}
    for name, shards in RUNS:
        job = Job(name, shards, mesh)
        found[name, shards] = {"params": job.train(1, STEPS), "sent": job.sent}
        if name in RESUMED:
            saved = Job(name, shards, mesh)
            saved.train(1, SAVED_STEP)
            for route in ROUTES:
                checkpoint = folder / f"{name}-{shards}"
                with saved.optimizer.average_replicas():
                    found[name, shards][route] = resume(route, saved, Job(name, shards, mesh), checkpoint)
            with saved.optimizer.average_replicas(), torch.no_grad():
                saved.model(draw_batch(0, 1)[0])  # FSDP2 then keeps the mean gathered
            found[name, shards]["continued"] = saved.train(SAVED_STEP + 1, STEPS)
    saved = Job("muloco", 1, mesh)
    saved.train(1, SAVED_STEP)
    state = [saved.optimizer.state_dict()]
    dist.broadcast_object_list(state)
    found["first rank's file"] = catch_error(lambda: saved.optimizer.load_state_dict(state[0]))
    torch.save(found, folder / f"{dist.get_rank()}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
