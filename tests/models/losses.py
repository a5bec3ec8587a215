"""Typical loss functions for a two-layer model: ``(scores [batch, TIME, CLASSES], targets) -> scalar``."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

D, CLASSES, TIME = 6, 5, 4


class Scores(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inlet, self.hidden, self.head = nn.Linear(D, 8), nn.Linear(8, 8), nn.Linear(8, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self.head(self.hidden(self.inlet(x).tanh()).tanh())
        return scores


def model() -> nn.Module:
    return Scores()


def data() -> TensorDataset:
    """Return a dataset of class targets, with a varying amount of -100 padding at the end of each sequence."""
    targets = torch.randint(0, CLASSES, (60, TIME))
    targets[torch.arange(TIME) >= torch.randint(1, TIME + 1, (60, 1))] = -100
    return TensorDataset(torch.randn(60, TIME, D), targets)


def _classes(targets: Tensor) -> Tensor:
    return targets.clamp(min=0)


def _flat(scores: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    return scores.flatten(0, 1), targets.flatten()


def cross_entropy(scores: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(*_flat(scores, _classes(targets)))


def padded(scores: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(*_flat(scores, targets), ignore_index=-100)


def smoothed(scores: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(*_flat(scores, targets), label_smoothing=0.1)


def weighted(scores: Tensor, targets: Tensor) -> Tensor:
    """Normalize by the weights of the classes in the batch."""
    weight = torch.linspace(0.2, 2.0, CLASSES, dtype=scores.dtype)
    return F.cross_entropy(*_flat(scores, _classes(targets)), weight=weight)


def summed(scores: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(*_flat(scores, _classes(targets)), reduction="sum")


def by_tokens(scores: Tensor, targets: Tensor) -> Tensor:
    each = F.cross_entropy(*_flat(scores, targets), reduction="none", ignore_index=-100)
    return each.sum() / (targets != -100).sum()


def masked(scores: Tensor, targets: Tensor) -> Tensor:
    """Average over a new random subset of tokens in every pass, as masked language models do."""
    chosen = torch.rand(targets.shape, device=targets.device) < 0.5
    each = F.cross_entropy(*_flat(scores, _classes(targets)), reduction="none").view_as(chosen)
    return (each * chosen).sum() / chosen.sum().clamp(min=1)


def binary(scores: Tensor, targets: Tensor) -> Tensor:
    wanted = F.one_hot(_classes(targets), CLASSES).to(scores.dtype)
    return F.binary_cross_entropy_with_logits(
        scores, wanted, pos_weight=torch.full((CLASSES,), 3.0, dtype=scores.dtype)
    )


def focal(scores: Tensor, targets: Tensor) -> Tensor:
    each = F.cross_entropy(*_flat(scores, _classes(targets)), reduction="none")
    return ((1 - torch.exp(-each)) ** 2 * each).mean()


def squares(scores: Tensor, targets: Tensor) -> Tensor:
    return F.mse_loss(scores, F.one_hot(_classes(targets), CLASSES).to(scores.dtype))


def huber(scores: Tensor, targets: Tensor) -> Tensor:
    return F.smooth_l1_loss(scores.mean(-1), _classes(targets).to(scores.dtype))


def divergence(scores: Tensor, targets: Tensor) -> Tensor:
    wanted = F.one_hot(_classes(targets), CLASSES).to(scores.dtype) + 0.1
    return F.kl_div(scores.log_softmax(-1), wanted / wanted.sum(-1, keepdim=True), reduction="batchmean")


def ctc(scores: Tensor, targets: Tensor) -> Tensor:
    chances = scores.log_softmax(-1).movedim(1, 0)
    wanted = targets[:, :2].clamp(min=1)
    lengths = torch.full((len(targets),), TIME), torch.full((len(targets),), 2)
    return F.ctc_loss(chances, wanted, *lengths, zero_infinity=True)


def contrastive(scores: Tensor, targets: Tensor) -> Tensor:
    """InfoNCE: each example against all others of the batch (CPC, arXiv 1807.03748)."""
    one, other = F.normalize(scores[:, 0], dim=-1), F.normalize(scores[:, 1], dim=-1)
    return F.cross_entropy(one @ other.T / 0.2, torch.arange(len(scores), device=scores.device))


def triplet(scores: Tensor, targets: Tensor) -> Tensor:
    return F.triplet_margin_loss(scores[:, 0], scores[:, 1], scores[:, 2].roll(1, 0))


def variance(scores: Tensor, targets: Tensor) -> Tensor:
    """VICReg's terms, which couple the examples of a batch (arXiv 2105.04906)."""
    x = scores.mean(1)
    return F.relu(1 - (x.var(0) + 1e-4).sqrt()).mean() + squares(scores, targets)


def balanced(scores: Tensor, targets: Tensor) -> Tensor:
    """Switch Transformer's load-balancing loss (arXiv 2101.03961), added to a mean."""
    odds = scores.softmax(-1).flatten(0, 1)
    share = F.one_hot(odds.argmax(-1), CLASSES).to(odds.dtype).mean(0)
    return cross_entropy(scores, targets) + 0.1 * CLASSES * (share * odds.mean(0)).sum()


def largest(scores: Tensor, targets: Tensor) -> Tensor:
    """The hardest half of a batch (online hard example mining)."""
    each = F.cross_entropy(*_flat(scores, _classes(targets)), reduction="none")
    return each.topk(len(each) // 2).values.mean()


class Criterion(nn.Module):
    """An object in place of a function."""

    def forward(self, scores: Tensor, targets: Tensor) -> Tensor:
        return huber(scores, targets)


class Trained(Criterion):
    """With a parameter of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(()))


criterion = Criterion()
trained = Trained()

#: and whether its mean over workers is the loss of their batches put together, for all that it may see
LOSSES: dict[str, tuple[Any, bool]] = {
    "cross entropy": (cross_entropy, True),
    "cross entropy with padding": (padded, False),
    "label smoothing": (smoothed, False),
    "class weights": (weighted, False),
    "sum": (summed, False),
    "divided by tokens": (by_tokens, False),
    "a mask that is drawn": (masked, False),
    "binary cross entropy": (binary, True),
    "focal": (focal, True),
    "mean squares": (squares, True),
    "smooth l1": (huber, True),
    "divergence": (divergence, True),
    "CTC": (ctc, True),
    "contrastive": (contrastive, False),
    "triplet": (triplet, False),
    "variance of the batch": (variance, False),
    "balance of experts": (balanced, False),
    "hardest examples": (largest, False),
    "an object": (criterion, True),
}
