"""How stable the gradient is along each low-rank direction (mode), which sets AdaDion V3's error feedback.

Mode i of a matrix is column u_i of its orthonormal left factor U, and the gradient G along it is ``q_i = G u_i``. V3
compares q_i between consecutive steps, with a = ``persistence_decay`` and base = ``beta``:

    rho_i = cos(q_i now, q_i last step),  mean_i <- a mean_i + (1 - a) rho_i
    b = sigmoid(sharpness mean);  b <- b base / mean(b), clamped to [0.05, 0.95]

It then removes the fraction b_i of the component along u_i from the residual.

V3 matches modes by index. U rotates between steps and Householder QR has arbitrary signs, so rho_i can compare
unrelated directions. ``align_modes`` instead matches modes by overlap and tracks their signs. This needs no
communication because U is replicated.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

#: Lower bound on norms in a cosine, as in ``torch.nn.functional.cosine_similarity``.
COSINE_EPS = 1e-8


class ModeHistory(NamedTuple):
    """AdaDion V3's history of each mode (column of the left factor) for a batch of matrices.

    Attributes:
        direction: normalized gradient along each mode, this worker's rows, ``[matrices, rows, modes]``.
        persistence: moving average of the cosine between consecutive directions, ``[matrices, modes]``.
        left: previous left factor, ``[matrices, cols, modes]``; empty unless ``align_modes`` is set.
        known: boolean ``[matrices]``, whether there is a previous step to compare with.
    """

    direction: Tensor
    persistence: Tensor
    left: Tensor
    known: Tensor


class ModeMatch(NamedTuple):
    """For each column of the current left factor, the index and relative sign of the matching previous column."""

    source: Tensor
    sign: Tensor

    def align_columns(self, x: Tensor) -> Tensor:
        """Permute and sign-flip the columns of ``x``, from the previous step, to line up with the current columns."""
        index = self.source.unsqueeze(-2).expand(x.shape)
        return x.gather(-1, index) * self.sign.to(x.dtype).unsqueeze(-2)


def match_modes(before: Tensor, now: Tensor, active: Tensor) -> ModeMatch:
    """Greedily pair the columns of the previous and current left factors, by largest absolute inner product.

    Only columns where ``active`` (``[..., matrices, columns]``) is True are matched; the others map to themselves.

    >>> turned = torch.tensor([[0.0, 1.0], [-1.0, 0.0]])[None]
    >>> [x.tolist() for x in match_modes(torch.eye(2)[None], turned, torch.ones(1, 2, dtype=torch.bool))]
    [[[1, 0]], [[-1.0, 1.0]]]
    """
    overlap = before.double().mT @ now.double()
    k = overlap.shape[-1]
    open_pairs = torch.where(active.unsqueeze(-1) & active.unsqueeze(-2), overlap.abs(), -1.0)
    columns = torch.arange(k, device=now.device)
    index = columns.expand(active.shape).clone()
    sign = torch.ones_like(overlap[..., 0, :])
    for _ in range(k):
        best, at = open_pairs.flatten(-2).max(dim=-1, keepdim=True)
        old, new = at // k, at % k
        here = (columns == new) & (best >= 0)
        index = torch.where(here, old, index)
        negative = overlap.flatten(-2).gather(-1, at) < 0
        sign = torch.where(here & negative, -1.0, sign)
        taken = ((columns == old).unsqueeze(-1) | (columns == new).unsqueeze(-2)) & (best >= 0).unsqueeze(-1)
        open_pairs = torch.where(taken, -1.0, open_pairs)
    return ModeMatch(index, sign)


def compute_clear_fractions(persistence: Tensor, active: Tensor, base: float, sharpness: float) -> Tensor:
    """Return the fraction of each low-rank direction to remove from the residual, ``[..., matrices, directions]``.

    It is ``sigmoid(sharpness * persistence)``, rescaled to a mean of ``base`` over the ``active`` directions and
    clamped to [0.05, 0.95].
    """
    b = torch.where(active, torch.sigmoid(sharpness * persistence), 0.0)
    mean = b.sum(dim=-1, keepdim=True) / active.sum(dim=-1, keepdim=True).clamp(min=1)
    return (b * (base / mean.clamp(min=0.01))).clamp(0.05, 0.95)
