"""A small classifier with its data, and scenarios that train it privately."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.scenario import Scenario

#: A fifth of the 150 examples is held out.
EXAMPLES = 120


def make_data():
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(150, 6, generator=generator)
    return TensorDataset(inputs, inputs[:, :3].argmax(1))


def make_model():
    return nn.Sequential(nn.Linear(6, 8), nn.LayerNorm(8), nn.Tanh(), nn.Linear(8, 4))


def make_dropout_model():
    return nn.Sequential(nn.Linear(6, 8), nn.Dropout(0.2), nn.Linear(8, 4))


def make_batch_norm_model():
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 4))


def make_stateless_batch_norm_model():
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8, track_running_stats=False), nn.Linear(8, 4))


def compute_loss(output, target):
    return nn.functional.cross_entropy(output, target)


def describe_module(model="make_model", **changes):
    paths = {"model": model, "loss": "compute_loss", "dataset": "make_data"}
    functions = {key: f"{__file__}:{name}" for key, name in paths.items()}
    return {"name": "module", **functions, "batch": 4, "validation_fraction": 0.2, "validation_batches": 1, **changes}


def configure(**changes):
    settings = {
        "steps": 3,
        "dtype": "float64",
        "workload": describe_module(),
        "mesh": {"replicas": 2},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "network": {"collectives": "ring"},
        "privacy": {},
        "checkpoint": {"save_model": False},
    }
    return Scenario.from_dict({**settings, **changes})


def make_job(scenario):
    return build_job(scenario, build_task(scenario))
