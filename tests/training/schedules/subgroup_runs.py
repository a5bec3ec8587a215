"""Scenarios and a plain-PyTorch inner loop for the schedules that use subgroups."""

import torch

import simdist
from simdist._src.runs.builders import build_job, build_program, build_task

TEACHER = {"name": "teacher", "rows": 6, "columns": 4, "matrices": 2, "batch": 3, "heterogeneity": 0.3}
#: Bytes of the model's float64 parameters.
MODEL_BYTES = 8 * (2 * 6 * 4 + 6)


def scenario(schedule, replicas=4, shards=1, steps=9, **changes):
    data = {
        "steps": steps,
        "dtype": "float64",
        "workload": TEACHER,
        "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9},
        "mesh": {"replicas": replicas, "shards": shards},
        "schedule": schedule,
        "network": {"bandwidth": "1Mbit/s", "latency": "1ms"},
    }
    return simdist.Scenario.from_dict(data | changes)


def run(chosen, folder):
    return simdist.run(chosen, folder, progress=False)


def build(chosen):
    return build_program(chosen, build_job(chosen, build_task(chosen)))


def count_bytes(finished, purpose):
    """Return the bytes that all workers sent for a purpose, by step."""
    ledger = finished.ledger
    return ledger[ledger.purpose == purpose].groupby("step").sent_bytes_total.sum().to_dict()


class PlainReplica:
    """One replica as a ``torch.optim.SGD`` loop over the batches of its shards."""

    def __init__(self, chosen, task, index, params):
        self.task, self.slots = task, range(index * chosen.mesh.shards, (index + 1) * chosen.mesh.shards)
        self.params = {name: x.clone().requires_grad_() for name, x in params.items()}
        self.optimizer = torch.optim.SGD(self.params.values(), lr=0.05, momentum=0.9)

    def train(self, step):
        self.optimizer.zero_grad()
        loss = torch.stack([self.task.loss(self.params, self.task.batch(slot, step)) for slot in self.slots]).mean()
        loss.backward()
        self.optimizer.step()
        return loss.item()

    @torch.no_grad()
    def load(self, params):
        for name, x in params.items():
            self.params[name].copy_(x)


def average(models):
    return {name: torch.stack([model[name].detach() for model in models]).mean(0) for name in models[0]}


def assert_close(found, expected):
    torch.testing.assert_close(dict(found), dict(expected), rtol=0, atol=1e-11)
