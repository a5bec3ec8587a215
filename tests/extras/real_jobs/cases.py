"""Rules, parameters and a model that the tests share with the ranks of ``rank_checks.py``."""

import torch
from torch import nn

from simdist import optimizers as rules
from simdist.program.random import normal

#: Together they use every collective and every layout of state.
RULES = {
    "orth_dion": rules.OrthDion(lr=0.1, rank=2, weight_decay=0.1),
    "orth_dion by gradients": rules.OrthDion(lr=0.1, rank=5, left_side="rows", orthonormalization="all_to_all"),
    "ada_orth_dion": rules.AdaOrthDion(lr=0.1, rank=2, rank_min=1, rank_multiple=1, step_up=1, replica_sync="factors"),
    "muon": rules.Muon(lr=0.1),
    "onebit_adam": rules.OneBitAdam(lr=0.1, warmup_steps=1),
}
#: (name, shape, role). No number of rows is even, and with four shards the last one of the vector is empty.
PARAMETERS = [*((f"w{i}", (9, 7), "matrix") for i in range(3)), ("wide", (5, 11), "matrix"), ("b", (3,), "vector")]
MESHES = [(4, 1), (2, 2), (1, 4)]
RULE_RUNS = [*((name, (2, 2)) for name in RULES), ("orth_dion", (1, 4)), ("orth_dion by gradients", (4, 1))]
STEPS = 3
SETTINGS = {"lr": 0.05, "rank": 2, "weight_decay": 0.1, "auxiliary": {"lr": 0.01}, "roles": {"experts": "stacked"}}


class Net(nn.Module):
    """A model with every role, a convolution, experts and a layer that only some batches use."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embed, self.conv, self.optional = nn.Embedding(11, 7), nn.Conv1d(7, 9, 3), nn.Linear(9, 9)
        self.experts = nn.Parameter(torch.randn(3, 9, 9) / 3)
        self.hidden, self.head = nn.Linear(9, 9), nn.Linear(9, 5)
        self.double()

    def forward(self, tokens, optional=True):
        x = self.conv(self.embed(tokens).mT).squeeze(-1).tanh()
        x = self.optional(x).tanh() if optional else x
        return self.head(self.hidden((x @ self.experts).tanh().sum(0)).tanh())


def compute_loss(model, rank, step, optional=True):
    tokens = (1000 * normal((6, 3), 0, "tokens", rank, step)).long() % 11
    return (model(tokens, optional) - normal((6, 5), 0, "targets", rank, step)).square().mean()


def train(model, optimizer, ranks, steps=range(STEPS), uses_optional=lambda rank, step: True):
    """Train on the mean loss of the batches of ``ranks``, and return the full parameters."""
    for step in steps:
        optimizer.zero_grad()
        (sum(compute_loss(model, rank, step, uses_optional(rank, step)) for rank in ranks) / len(ranks)).backward()
        optimizer.step()
    return [x.detach().full_tensor() if hasattr(x, "full_tensor") else x.detach().clone() for x in model.parameters()]


def is_used_rarely(rank, step):
    """One rank uses the optional layer in steps 0 and 2, and none in step 1."""
    return rank == step != 1


def train_with_edits(model, optimizer, ranks):
    """Change the rank so that replicas exchange factors, gradients and factors again, and reset one matrix."""
    for step, low_rank in enumerate((2, 5, 1)):
        for group in optimizer.param_groups:
            group["rank"] = low_rank
        result = train(model, optimizer, ranks, [step])
        del optimizer.state[optimizer.param_groups[0]["params"][-1]]
    return result
