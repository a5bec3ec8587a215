"""A script for three gloo ranks that records the messages of ``build_optimizer`` on two and on three replicas."""

import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import simdist
from simdist._src.training.aggregation.aggregation import compressions
from simdist._src.training.optimizers.base import optimizers
from simdist.optim import build_optimizer
from tests.extras.real_jobs import local_step_checks
from tests.extras.real_jobs.scenario_checks import ADAMW, make_model
from tests.extras.real_jobs.trainer_checks import BATCH, ORTH_DION, RECIPE, compute_loss, draw_batch, make_data

STEPS = 4
MUON = {"name": "muon", "lr": 0.02, "form": "gather"}
SIGNS = {"replicas": {"name": "error_feedback", "codec": "sign"}}
ONE_BUCKET = {"overlap": {"policy": "dataflow", "buckets": 1}}
LOCAL_SCHEDULES = ("diloco", "muloco", "sparseloco", "local_sgd")
METHODS = {
    "adamw": {},
    "16-bit adamw": {"wire": {"grads": "bf16"}},
    "1-bit muon": {"optimizer": MUON, "compression": SIGNS},
    "orth_dion": {"optimizer": ORTH_DION},
    "recipe": RECIPE | ONE_BUCKET,
    **{name: {"optimizer": MUON, "schedule": {"name": name, "every": 2}} for name in LOCAL_SCHEDULES},
    "post-local sgd": {
        "schedule": {"name": "local_sgd", "every": 3, "warmup": 1},
        "clip_grad_norm": 0.3,
        "wire": {"grads": "bf16"},
        "compression": {"replicas": {"name": "error_feedback", "codec": "randk"}},
    },
}


def list_catalog():
    """Return every gradient compressor and optimizer that a job carries whole."""
    required = {"rank": 4, "warmup_steps": 2, "layerwise": True}
    methods = {f"compression {name}": {"compression": {"replicas": name}} for name in compressions.names()}
    for name in sorted({*optimizers.names()} - {"sam", "psps"}):
        own = {key: value for key, value in required.items() if key in optimizers.get(name).model_fields}
        methods[f"optimizer {name}"] = {"optimizer": {"name": name, "lr": 0.01, **own}}
    return {name: method | ONE_BUCKET for name, method in methods.items()}


def make_scenario(method, replicas):
    workload = {"name": "module", "model": make_model, "loss": compute_loss, "dataset": make_data, "batch": BATCH}
    workload["sampling"] = "replacement"  # as the ranks' loop draws
    workload["units"] = []  # without overlap, a scenario waits for each unit's gradients in turn
    # A step lasts as many seconds as it has rounds of messages.
    network = {"topology": "sites", "site_size": 1, "bandwidth": "100Gbit/s", "latency": "1s", "window": None}
    settings = {"optimizer": ADAMW, "mesh": {"replicas": replicas}, "network": network} | method
    return simdist.Scenario(steps=STEPS, dtype="float64", workload=workload, **settings)


class Chain:
    """Counts the rounds of ring messages in the longest chain of collectives that wait for each other."""

    def __init__(self, replicas):
        self.rounds = 0
        self.starts = []
        self._replicas = replicas

    def issue(self, function, *arguments, async_op=False, **options):
        name = function.__name__
        end = self.rounds + (self._replicas - 1) * (2 if name in ("all_reduce", "broadcast") else 1)
        root = arguments[1] if name == "broadcast" else None
        self.starts.append((self.rounds, name, root, arguments[0].dtype if name == "all_reduce" else None))
        work = function(*arguments, async_op=True, **options)

        def wait():
            work.wait()
            self.rounds = max(self.rounds, end)

        return SimpleNamespace(wait=wait) if async_op else wait()


def train(method, group):
    model = DistributedDataParallel(make_model(), process_group=group)
    optimizer, scheduler = build_optimizer(make_scenario(method, group.size()), model)
    found = {"sent": [], "rounds": [], "unfused": 0}
    for step in range(1, STEPS + 1):
        chain = Chain(group.size())
        with ExitStack() as patches:
            for name in ("all_reduce", "all_gather_single", "all_to_all_single", "reduce_scatter_single", "broadcast"):
                patches.enter_context(mock.patch.object(dist, name, partial(chain.issue, getattr(dist, name))))
            tokens, targets = draw_batch(dist.get_rank(), step)
            compute_loss(model(tokens), targets).backward()
            optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        found["sent"].append(optimizer.sent_bytes.get("replicas", 0))
        found["rounds"].append(chain.rounds)
        found["unfused"] += len(chain.starts) - len(set(chain.starts))
    return found | {"params": dict(model.module.state_dict())}


def main(folder, selection):
    dist.init_process_group("gloo")
    pair = dist.new_group([0, 1])
    groups = [dist.group.WORLD, pair] if dist.get_rank() < 2 else [dist.group.WORLD]
    methods = list_catalog() if selection == "catalog" else METHODS
    found = {(name, group.size()): train(method, group) for group in groups for name, method in methods.items()}
    if selection != "catalog":
        found |= local_step_checks.run_checks(pair)
    torch.save(found, folder / f"{dist.get_rank()}.pt")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
