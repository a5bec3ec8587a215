"""Write pickles of whole optimizers with their models, and the parameters that three more steps give.

PYTHONPATH=build/release python tests/compat/make_pickles.py build/fixtures/COMMIT/pickled_optimizers.pt
"""

import pickle
import sys
import warnings

import torch
from torch import nn

import simdist
from simdist import optim, optimizers


def train(model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        model(torch.arange(4) + step).square().mean().backward()
        optimizer.step()
    return [x.detach().clone() for x in model.parameters()]


def build_diloco(model, **schedule):
    settings = {
        "workload": "teacher",
        "optimizer": {"name": "muon", "lr": 0.02},
        "schedule": {"name": "diloco", "every": 2} | schedule,
        "steps": 8,
    }
    return optim.build_optimizer(simdist.Scenario.from_dict(settings), model)[0]


CASES = {
    "orth_dion": lambda model: optim.OrthDion(model, lr=0.02, rank=2),
    "encoded": lambda model: optim.OrthDion(model, lr=0.02, rank=2, wire={"factors": "bf16"}),
    "muon": lambda model: optim.RuleOptimizer(model, optimizers.Muon(lr=0.02)),
    "adamw": lambda model: optim.RuleOptimizer(model, optimizers.AdamW(lr=0.02)),
}
if hasattr(optim, "build_optimizer"):
    CASES["diloco"] = build_diloco
    CASES["streaming_diloco"] = lambda model: build_diloco(model, name="streaming_diloco", fragments=1, delay=1)

if __name__ == "__main__":
    warnings.simplefilter("ignore")
    saved = {}
    for name, build in CASES.items():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(16, 4), nn.Linear(4, 4), nn.Linear(4, 16)).double()
        optimizer = build(model)
        train(model, optimizer, range(3))
        saved[name] = pickle.dumps((model, optimizer)), train(model, optimizer, range(3, 6))
    torch.save(saved, sys.argv[1])
