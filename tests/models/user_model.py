"""A user file for scenarios to reference, with valid and invalid modules, losses and datasets."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
import torch.utils.checkpoint
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset


class Net(nn.Module):
    """A convolution, two hidden blocks in a list, a scalar and a head."""

    def __init__(self) -> None:
        super().__init__()
        self.conv = nn.Conv1d(1, 2, 3)
        self.blocks = nn.ModuleList([nn.Linear(12, 12), nn.Linear(12, 12)])
        self.scale = nn.Parameter(torch.tensor(1.0))
        self.head = nn.Linear(12, 3)

    def forward(self, x: Tensor) -> Tensor:
        x = self.conv(x.unsqueeze(1)).flatten(1)
        for block in self.blocks:
            x = x + self.scale * torch.tanh(block(x))
        return self.head(x)


def make_other_data() -> Any:
    """Return validation data of all ones, unlike the training data."""
    return [(torch.ones(8), 1)] * 20


def make_endless_data() -> Any:
    return (x for _ in iter(int, 1) for x in make_other_data())


def make_narrow_data() -> Any:
    return [(torch.ones(7), 1)] * 20


def make_net() -> nn.Module:
    return Net()


def make_sequential() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 6), nn.ReLU(), nn.Linear(6, 3))


def make_wrong_width() -> nn.Module:
    return nn.Linear(9, 3)


def make_nothing() -> int:
    return 3


def make_broken() -> nn.Module:
    raise RuntimeError("no such weights")


def make_dropout() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 6), nn.Dropout(0.5), nn.Linear(6, 3))


def make_batch_norm() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 6), nn.BatchNorm1d(6), nn.Linear(6, 3))


def make_sync_batch_norm() -> nn.Module:
    return nn.SyncBatchNorm.convert_sync_batchnorm(make_batch_norm())


class Noisy(nn.Linear):
    """Draws in eval mode, too."""

    def forward(self, x: Tensor) -> Tensor:
        return F.dropout(super().forward(x), 0.5, training=True)


def make_noisy() -> nn.Module:
    return Noisy(8, 3)


class OwnGenerator(nn.Linear):
    def __init__(self) -> None:
        super().__init__(8, 3)
        self.generator = torch.Generator().manual_seed(0)

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) + torch.rand(3, generator=self.generator)


def make_own_generator() -> nn.Module:
    return OwnGenerator()


class Remembers(nn.Module):
    """A recurrent layer that carries its state from batch to batch."""

    def __init__(self) -> None:
        super().__init__()
        self.rnn, self.head = nn.GRU(8, 4, batch_first=True), nn.Linear(4, 3)
        self.state: Tensor | None = None

    def forward(self, x: Tensor) -> Tensor:
        y, state = self.rnn(x.unsqueeze(1), self.state)
        self.state = state.detach()
        out: Tensor = self.head(y[:, 0])
        return out


def make_remembering() -> nn.Module:
    return Remembers()


class Counts(nn.Linear):
    def __init__(self) -> None:
        super().__init__(8, 3)
        self.seen = 0

    def forward(self, x: Tensor) -> Tensor:
        self.seen += 1
        return super().forward(x) * (1 + 0.1 * self.seen)


def make_counts() -> nn.Module:
    return Counts()


class LateBuffer(nn.Linear):
    """A buffer that changes only for some batches."""

    peak: Tensor

    def __init__(self) -> None:
        super().__init__(8, 3)
        self.register_buffer("peak", torch.full((), 8.0))

    def forward(self, x: Tensor) -> Tensor:
        if x.abs().max() > self.peak:
            self.peak = x.abs().max()
        return super().forward(x)


def make_late_buffer() -> nn.Module:
    return LateBuffer()


def make_double() -> nn.Module:
    return make_sequential().double()


def make_half_head() -> nn.Module:
    net = make_sequential()
    net[2].bfloat16()
    return net


def make_complex() -> nn.Module:
    net = make_sequential()
    net.phase = nn.Parameter(torch.zeros(2, dtype=torch.complex64))
    return net


def make_lazy() -> nn.Module:
    return nn.Sequential(nn.LazyLinear(6), nn.ReLU(), nn.Linear(6, 3))


def make_sparse() -> nn.Module:
    return nn.Sequential(nn.Embedding(9, 4, sparse=True), nn.Flatten(), nn.Linear(4, 3))


class Rotated(nn.Linear):
    """A complex buffer, as Llama's rotations are, and one in double precision."""

    rotation: Tensor
    scale: Tensor

    def __init__(self) -> None:
        super().__init__(8, 3)
        self.register_buffer("rotation", torch.polar(torch.ones(4), torch.arange(4.0)), persistent=False)
        self.register_buffer("scale", torch.tensor(1 / 3, dtype=torch.float64))

    def forward(self, x: Tensor) -> Tensor:
        turned = torch.view_as_real(torch.view_as_complex(x.float().reshape(-1, 4, 2)) * self.rotation).flatten(1)
        return super().forward(turned.to(x.dtype)) * self.scale.to(x.dtype)


def make_rotated() -> nn.Module:
    return Rotated()


def make_frozen() -> nn.Module:
    return make_sequential().requires_grad_(False)


class Idle(nn.Module):
    """A head that is kept for later, and one that only a rare batch reaches."""

    def __init__(self) -> None:
        super().__init__()
        self.body, self.head, self.later = nn.Linear(8, 6), nn.Linear(6, 3), nn.Linear(6, 2)
        self.rare = nn.Linear(6, 3)

    def forward(self, x: Tensor) -> Tensor:
        y = torch.relu(self.body(x))
        out: Tensor = self.head(y)
        return out + self.rare(y) if x.max() > 8 else out


def make_idle() -> nn.Module:
    return Idle()


def make_wide_only() -> nn.Module:
    """Return a model without hidden matrices: the head reads the data directly."""
    return nn.Linear(8, 3)


def make_partly_frozen() -> nn.Module:
    net = make_sequential()
    net[0].requires_grad_(False)
    return net


def make_attention() -> nn.Module:
    class Attention(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.attn, self.head = nn.MultiheadAttention(8, 2, batch_first=True), nn.Linear(8, 3)

        def forward(self, x: Tensor) -> Tensor:
            y = x.unsqueeze(1)
            out: Tensor = self.head(self.attn(y, y, y, need_weights=False)[0][:, 0])
            return out

    return Attention()


def make_wrapped() -> nn.Module:
    return nn.DataParallel(make_sequential())


class Counting(nn.Linear):
    calls: Tensor

    def __init__(self) -> None:
        super().__init__(8, 3)
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x: Tensor) -> Tensor:
        self.calls.add_(1)
        return super().forward(x)


def make_counting() -> nn.Module:
    return Counting()


def cross_entropy(output: Tensor, target: Tensor) -> Tensor:
    return F.cross_entropy(output, target)


def distance_to_target(output, target):
    return (output[:, 0] - target).abs().mean()


def sum_loss(output: Tensor, target: Tensor) -> Tensor:
    return F.cross_entropy(output, target, reduction="sum")


def vector_loss(output: Tensor, target: Tensor) -> Tensor:
    return F.cross_entropy(output, target, reduction="none")


def make_data() -> Dataset[Any]:
    inputs = torch.randn(80, 8)
    return TensorDataset(inputs, inputs[:, :3].argmax(1))


def make_rare() -> Dataset[Any]:
    """One example in eighty is unlike the others."""
    inputs = torch.randn(80, 8).clamp(-3, 3)
    inputs[17] = 9.0
    return TensorDataset(inputs, inputs[:, :3].argmax(1))


class Items(Dataset[Any]):
    """A dataset that is not a TensorDataset."""

    def __len__(self) -> int:
        return 40

    def __getitem__(self, index: int) -> Any:
        return torch.full((8,), float(index)), index % 3


class Ragged(Items):
    def __getitem__(self, index: int) -> Any:
        return torch.zeros(index), index % 3


class Lossy(nn.Module):
    """Returns both its loss and its scores."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(8, 3)

    def forward(self, x: Tensor, y: Tensor) -> Any:
        scores = self.layer(x)
        return scores, F.cross_entropy(scores, y)


class Scores(Lossy):
    def forward(self, x: Tensor, y: Tensor) -> Any:
        return self.layer(x)


def make_scores() -> nn.Module:
    return Scores()


def make_lossy() -> nn.Module:
    return Lossy()


def contrastive(output: Tensor, target: Tensor) -> Tensor:
    """A loss that couples the examples of a batch."""
    return F.cross_entropy(output @ output.mT, torch.arange(len(output)))


def masked(output: Tensor, target: Tensor) -> Tensor:
    """The mean over the unmasked examples."""
    return F.cross_entropy(output, target, ignore_index=1)


def make_empty() -> Dataset[Any]:
    return TensorDataset(torch.zeros(0, 8), torch.zeros(0))


def make_few() -> Dataset[Any]:
    return TensorDataset(torch.zeros(5, 8), torch.zeros(5, dtype=torch.long))


def make_iterator() -> Any:
    return iter([1, 2])
