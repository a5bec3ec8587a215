"""Models with behavior beyond single layers: weights used outside ``forward``, skipped blocks and weight averages."""

from __future__ import annotations

import copy
import random
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.func import jacrev, vmap
from torch.nn.utils import weight_norm
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

D, CLASSES, VOCABULARY = 8, 5, 12


class Blocks(nn.Module):
    """An input layer, three residual blocks and a head; ``route`` runs the blocks."""

    def __init__(self, block: Callable[[], nn.Module] = lambda: nn.Linear(D, D)) -> None:
        super().__init__()
        self.inlet = nn.Linear(D, D)
        self.blocks = nn.ModuleList(block() for _ in range(3))
        self.head = nn.Linear(D, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self.head(self.route(self.inlet(x)))
        return scores

    def route(self, x: Tensor) -> Tensor:
        for block in self.blocks:
            x = x + block(x).tanh()
        return x


class Checkpointed(Blocks):
    def __init__(self, reentrant: bool = False) -> None:
        super().__init__(lambda: nn.Sequential(nn.Linear(D, D), nn.Dropout(0.3), nn.Tanh(), nn.Linear(D, D)))
        self.reentrant = reentrant

    def route(self, x: Tensor) -> Tensor:
        for block in self.blocks:
            x = x + (checkpoint(block, x, use_reentrant=self.reentrant) if self.training else block(x))
        return x


class _Adjoint(torch.autograd.Function):
    """Runs a function without a graph, and again with one in the backward pass."""

    @staticmethod
    def forward(ctx: Any, function: nn.Module, x: Tensor, *weights: Tensor) -> Tensor:
        ctx.function = function
        ctx.save_for_backward(x, *weights)
        with torch.no_grad():
            y: Tensor = function(x)
        return y

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Any:
        x, *weights = ctx.saved_tensors
        with torch.enable_grad():
            x = x.detach().requires_grad_()
            return (None, *torch.autograd.grad(ctx.function(x), (x, *weights), grads[0]))


class Adjoint(Blocks):
    def route(self, x: Tensor) -> Tensor:
        for block in self.blocks:
            x = x + _Adjoint.apply(block, x, *block.parameters())
        return x


class Dropped(Blocks):
    """LayerDrop (arXiv 1909.11556): whole blocks are left out for a batch, so that they have no gradient."""

    def route(self, x: Tensor) -> Tensor:
        for block in self.blocks:
            if not self.training or torch.rand(()) > 0.6:
                x = x + block(x).tanh()
        return x


class Experts(Blocks):
    """Routes each example to one block; blocks without examples are not called."""

    def route(self, x: Tensor) -> Tensor:
        chosen = x[:, :3].argmax(-1)
        found = torch.zeros_like(x)
        for i in chosen.unique().tolist():
            rows = (chosen == i).nonzero()[:, 0]
            found = found.index_add(0, rows, self.blocks[i](x[rows]).tanh())
        return x + found


class Spare(Blocks):
    """Never calls one block, and calls another whose output receives no gradient."""

    def route(self, x: Tensor) -> Tensor:
        return x + self.blocks[0](x).tanh() + self.blocks[1](x).detach()


class Hooked(Blocks):
    """Freezes some rows of a weight with a gradient hook."""

    def __init__(self) -> None:
        super().__init__()
        kept = (torch.arange(D) < 3)[:, None]
        self.blocks[0].weight.register_hook(lambda grad: grad.masked_fill(kept, 0.0))
        self.head.weight.register_hook(lambda grad: grad.clamp(-0.01, 0.01))


class Elsewhere(Blocks):
    """Uses a block's weight in the preceding layer, through an unregistered reference."""

    def __init__(self) -> None:
        super().__init__()
        self.tied = (self.blocks[1].weight, self.head.weight.data)

    def route(self, x: Tensor) -> Tensor:
        return super().route(F.linear(x, self.tied[0])) + self.tied[1].mean()


class Momentum(nn.Module):
    """MoCo (arXiv 1911.05722): the second encoder is an average of the first, and frozen."""

    def __init__(self) -> None:
        super().__init__()
        self.online = nn.Sequential(nn.Linear(D, D), nn.Tanh(), nn.Linear(D, CLASSES))
        self.target = copy.deepcopy(self.online).requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            for slow, fast in zip(self.target.parameters(), self.online.parameters(), strict=True):
                slow.data = 0.8 * slow.data + 0.2 * fast.data
            wanted = self.target(x.roll(1, -1))
        return self.online(x) * wanted.softmax(-1)


class Frozen(Blocks):
    """Batch norm that ``train()`` keeps in eval mode."""

    def __init__(self) -> None:
        super().__init__(lambda: nn.BatchNorm1d(D))

    def train(self, mode: bool = True) -> Frozen:
        super().train(mode)
        self.blocks.eval()
        return self


class InPlace(Blocks):
    """Changes its input."""

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x.sub_(0.5).mul_(2.0))


class Table(Blocks):
    """Rebuilds a lookup table when the input is longer than the table."""

    angles: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.make(3)

    def make(self, size: int) -> None:
        self.size = size
        self.register_buffer("angles", torch.arange(size) / 10.0, persistent=False)

    def route(self, x: Tensor) -> Tensor:
        if x.shape[-1] > self.size:
            self.make(x.shape[-1])
        return super().route(x + self.angles)


class Seldom(Blocks):
    """Updates a buffer in some passes only, bypassing autograd's version counter."""

    calls: Tensor
    centre: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("calls", torch.zeros((), dtype=torch.long))
        self.register_buffer("centre", torch.zeros(D))

    def route(self, x: Tensor) -> Tensor:
        if self.training:
            self.calls += 1
            if int(self.calls) % 3 == 0:
                self.centre.data.copy_(x.detach().mean(0))
        return super().route(x - self.centre)


class Graph(Blocks):
    """Multiplies by a sparse buffer."""

    neighbours: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("neighbours", (torch.rand(D, D) < 0.4).float().to_sparse())

    def route(self, x: Tensor) -> Tensor:
        return super().route(torch.sparse.mm(self.neighbours, x.T).T)


class Physics(Blocks):
    """Uses derivatives with respect to the input in its loss, computed with torch.func."""

    def forward(self, x: Tensor) -> Tensor:
        slopes = vmap(jacrev(lambda one: self.head(self.route(self.inlet(one)))))(x)
        return super().forward(x) + slopes.mean(-1)


class Notes(Blocks):
    """Stores features for inspection, and has a random generator that only the constructor uses."""

    def __init__(self) -> None:
        super().__init__()
        self.rng = torch.Generator().manual_seed(1)
        self.register_buffer("signs", torch.randn(D, generator=self.rng).sign())
        self.seen: dict[str, Tensor] = {}
        self.blocks[0].register_forward_hook(lambda layer, given, out: self.seen.update(first=out))

    def route(self, x: Tensor) -> Tensor:
        self.mean = float(x.detach().mean())
        return super().route(x * self.signs) + self.seen["first"].mean()


class Bounded(Blocks):
    """Clamps its own weights."""

    def route(self, x: Tensor) -> Tensor:
        self.blocks[0].weight.data.clamp_(-0.05, 0.05)
        return super().route(x)


def gained() -> nn.Module:
    warnings.simplefilter("ignore", FutureWarning)  # it is old, and still in use
    return nn.Sequential(weight_norm(nn.Linear(D, D)), nn.Tanh(), nn.Linear(D, CLASSES))


MODELS: dict[str, Callable[[], nn.Module]] = {
    "checkpoints": Checkpointed,
    "reentrant checkpoints": lambda: Checkpointed(True),
    "an adjoint": Adjoint,
    "LayerDrop": Dropped,
    "experts that are skipped": Experts,
    "a spare block": Spare,
    "hooks on parameters": Hooked,
    "weights kept elsewhere": Elsewhere,
    "a momentum encoder": Momentum,
    "batch norm frozen by train()": Frozen,
    "input changed in place": InPlace,
    "a table that grows": Table,
    "a buffer that seldom changes": Seldom,
    "a sparse buffer": Graph,
    "derivatives by torch.func": Physics,
    "notes that a pass takes": Notes,
    "old weight_norm": gained,
    "bounded weights": Bounded,
}

#: the model that the loss below looks at
_made: list[nn.Module] = []
_weights = nn.CrossEntropyLoss(weight=torch.linspace(0.5, 2.0, CLASSES))


def data() -> TensorDataset:
    return TensorDataset(torch.randn(80, D), torch.randint(0, CLASSES, (80,)))


def penalised(scores: Tensor, targets: Tensor) -> Tensor:
    """A weight penalty on a module-level network, plus a criterion with its own weights."""
    loss: Tensor = _weights(scores, targets)
    return loss + 0.05 * sum(x.abs().sum() for x in _made[-1].parameters())


def _named(name: str, make: Callable[[], nn.Module]) -> None:
    def called() -> nn.Module:
        _made.append(make())
        return _made[-1]

    called.__name__ = called.__qualname__ = name
    globals()[name] = called


for _number, _make in enumerate(MODELS.values()):
    _named(f"model{_number}", _make)


# -- what is refused ---------------------------------------------------------------------------------------------------


class FromData(Blocks):
    """Sets a weight from the first batch (Glow's ActNorm)."""

    ready: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("ready", torch.zeros((), dtype=torch.bool))

    def route(self, x: Tensor) -> Tensor:
        if not self.ready:
            with torch.no_grad():
                self.blocks[0].bias.copy_(-x.mean(0))
            self.ready.fill_(True)
        return super().route(x)


class Warmed(Blocks):
    """Keeps a step counter that only affects later passes."""

    steps = 0

    def route(self, x: Tensor) -> Tensor:
        type(self).steps += 1
        return super().route(x) * (1.0 if self.steps < 1000 else 0.5)


class Seeded(Blocks):
    """Draws from its own generator, which rarely affects the output."""

    def __init__(self, rng: Any) -> None:
        super().__init__()
        self.draw: Callable[[], float] = lambda: float(rng.random())

    def route(self, x: Tensor) -> Tensor:
        return x if self.draw() < 1e-6 else super().route(x)


class Two(Blocks):
    """Returns a different output structure in training mode."""

    def forward(self, x: Tensor) -> Any:
        scores = super().forward(x)
        return (scores, scores) if self.training else scores


def from_data() -> nn.Module:
    return FromData()


def warmed() -> nn.Module:
    return Warmed()


def by_numpy() -> nn.Module:
    return Seeded(np.random.default_rng(0))


def by_random() -> nn.Module:
    return Seeded(random.Random(0))


def two() -> nn.Module:
    return Two()


def scaled_rows() -> nn.Module:
    return nn.Sequential(nn.Embedding(VOCABULARY, D, max_norm=1.0), nn.Linear(D, CLASSES))


def of_both(scores: Sequence[Tensor], targets: Tensor) -> Tensor:
    return F.cross_entropy(scores[0], targets) + F.cross_entropy(scores[1], targets)
