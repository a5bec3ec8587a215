"""Typical layers, each placed between a trainable input layer and a head, with the expected roles of its weights."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils import parametrizations
from torch.utils.data import TensorDataset

D, CLASSES, TIME, SIDE, VOCABULARY = 8, 3, 6, 8, 11


@dataclass(frozen=True)
class Kind:
    """A layer under test, which is called on ``[batch, *shape]``.

    Attributes:
        make: Creates the layer.
        shape: Shape of an example after the input layer, or ``None`` if the layer reads tokens ``[batch, TIME]``.
        roles: Expected roles by parameter name suffix; all other parameters are vectors.
        buffers: Number of buffers that training updates.
        draws: Whether the layer draws random numbers.
    """

    make: Callable[[], nn.Module]
    shape: tuple[int, ...] | None = (D,)
    roles: dict[str, str] = field(default_factory=dict)
    buffers: int = 0
    draws: bool = False


class Around(nn.Module):
    """Input layer, layer under test and head. The layer's output (the first, if there are several) is flattened."""

    def __init__(self, kind: Kind) -> None:
        super().__init__()
        self.shape = kind.shape
        channels = kind.shape[0] if kind.shape else 1
        self.inlet = nn.Linear(channels, channels) if kind.shape else None
        self.layer = kind.make()
        with torch.no_grad():
            example = torch.zeros(2, *kind.shape) if kind.shape else torch.zeros(2, TIME, dtype=torch.long)
            was = self.layer.training
            wide = self.called(self.layer.eval(), example).shape[1]
            self.layer.train(was)
        # of what reads tokens nothing else may decay
        self.neck = nn.Linear(wide, D) if kind.shape is None else nn.Identity()
        self.head = nn.Linear(wide if kind.shape else D, CLASSES)

    @staticmethod
    def called(layer: nn.Module, x: Tensor) -> Tensor:
        y = layer(x)
        found: Tensor = y[0] if isinstance(y, tuple) else y
        return found.flatten(1)

    def forward(self, x: Tensor) -> Tensor:
        if self.inlet is not None:
            x = self.inlet(x.movedim(1, -1)).movedim(-1, 1)
        scores: Tensor = self.head(self.neck(self.called(self.layer, x)))
        return scores


class Attention(nn.Module):
    """Self-attention over ``[batch, time, D]``, by nn.MultiheadAttention."""

    def __init__(self, **settings: Any) -> None:
        super().__init__()
        self.inner = nn.MultiheadAttention(D, 2, batch_first=True, **settings)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.inner(x, x, x, need_weights=False)[0]
        return out


class GroupedQueries(nn.Module):
    """Fused causal attention with two query heads per key/value head."""

    def __init__(self) -> None:
        super().__init__()
        self.q, self.kv, self.o = nn.Linear(D, D), nn.Linear(D, D), nn.Linear(D, D, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        q, k, v = (y.unflatten(-1, (-1, 2)).transpose(1, 2) for y in (self.q(x), *self.kv(x).chunk(2, -1)))
        y = F.scaled_dot_product_attention(q, k, v, is_causal=True, enable_gqa=True)
        out: Tensor = self.o(y.transpose(1, 2).flatten(2))
        return out


class Cells(nn.Module):
    """A recurrent cell, step by step."""

    def __init__(self, cell: nn.Module) -> None:
        super().__init__()
        self.cell = cell

    def forward(self, x: Tensor) -> Tensor:
        state = None
        for t in range(TIME):
            state = self.cell(x[:, t], state)
        assert state is not None
        out: Tensor = state[0] if isinstance(state, tuple) else state
        return out


class Pairs(nn.Module):
    """nn.Bilinear of an input with itself."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Bilinear(D, D, 4)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.inner(x, x.tanh())
        return out


class Einsum(nn.Module):
    """A projection to heads, written as einsum with a weight of three dimensions."""

    def __init__(self) -> None:
        super().__init__()
        self.w = nn.Parameter(torch.randn(2, D, 5) / D**0.5)

    def forward(self, x: Tensor) -> Tensor:
        return torch.einsum("bd,hdk->bhk", x, self.w)


class Shared(nn.Module):
    """One weight used twice."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(D, D)
        self.second = nn.Linear(D, D)
        self.second.weight = self.first.weight

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.second(self.first(x).relu())
        return out


class Tied(nn.Module):
    """An embedding whose weight is the last projection as well."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(VOCABULARY, D)
        self.up = nn.Linear(D, D)

    def forward(self, tokens: Tensor) -> Tensor:
        return F.linear(self.up(self.table(tokens)), self.table.weight)


class Masked(nn.Module):
    """Applies a new random mask in every pass."""

    def forward(self, x: Tensor) -> Tensor:
        return x * (torch.rand_like(x) > 0.3) if self.training else x


class Depth(nn.Module):
    """Stochastic depth: the layer is skipped for some examples."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(D, D)

    def forward(self, x: Tensor) -> Tensor:
        kept = torch.rand(len(x), 1, device=x.device, dtype=x.dtype) > 0.3 if self.training else 1.0
        out: Tensor = x + kept * self.inner(x)
        return out


class Average(nn.Module):
    """An exponential average that a forward pass keeps in a buffer, as vector quantisers do."""

    mean: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(D))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.mean.lerp_(x.detach().mean(0), 0.1)
        return x - self.mean


def transformer(**settings: Any) -> nn.Module:
    return nn.TransformerEncoderLayer(D, 2, 2 * D, dropout=0.0, batch_first=True, **settings)


_LSTM = {"weight_ih_l0": "matrix", "weight_hh_l0": "matrix"}
_WEIGHT = {"layer.weight": "matrix"}
_IMAGE, _SERIES = (4, SIDE, SIDE), (TIME, D)
_ATTENTION = {"inner.in_proj_weight": "matrix", "inner.out_proj.weight": "matrix"}
_ENCODER = {
    "self_attn.in_proj_weight": "matrix",
    "self_attn.out_proj.weight": "matrix",
    "linear1.weight": "matrix",
    "linear2.weight": "matrix",
}

LAYERS: dict[str, Kind] = {
    "Linear": Kind(lambda: nn.Linear(D, D), roles=_WEIGHT),
    "Bilinear": Kind(Pairs, roles={"inner.weight": "matrix"}),
    "einsum weight": Kind(Einsum, roles={"layer.w": "matrix"}),
    "Conv1d": Kind(lambda: nn.Conv1d(TIME, 4, 3, padding=1), _SERIES, _WEIGHT),
    "Conv2d": Kind(lambda: nn.Conv2d(4, 6, 3, padding=1), _IMAGE, _WEIGHT),
    "Conv2d, strided and dilated": Kind(lambda: nn.Conv2d(4, 6, 3, stride=2, dilation=2), _IMAGE, _WEIGHT),
    "Conv2d, grouped": Kind(lambda: nn.Conv2d(4, 8, 3, groups=2), _IMAGE, _WEIGHT),
    "Conv2d, depthwise": Kind(lambda: nn.Conv2d(4, 4, 3, groups=4), _IMAGE, _WEIGHT),
    "Conv3d": Kind(lambda: nn.Conv3d(2, 3, 2), (2, 4, 4, 4), _WEIGHT),
    "ConvTranspose1d": Kind(lambda: nn.ConvTranspose1d(TIME, 4, 3), _SERIES, _WEIGHT),
    "ConvTranspose2d": Kind(lambda: nn.ConvTranspose2d(4, 6, 3, stride=2), _IMAGE, _WEIGHT),
    "Embedding": Kind(lambda: nn.Embedding(VOCABULARY, D), None, {"layer.weight": "embedding"}),
    "Embedding with padding_idx": Kind(
        lambda: nn.Embedding(VOCABULARY, D, padding_idx=0), None, {"layer.weight": "embedding"}
    ),
    "EmbeddingBag": Kind(lambda: nn.EmbeddingBag(VOCABULARY, D), None, {"layer.weight": "embedding"}),
    "Embedding, tied to a projection": Kind(Tied, None, {"table.weight": "embedding", "up.weight": "matrix"}),
    "one weight used twice": Kind(Shared, roles={"first.weight": "matrix"}),
    "LSTM": Kind(lambda: nn.LSTM(D, 5, batch_first=True), _SERIES, _LSTM),
    "GRU, two layers": Kind(
        lambda: nn.GRU(D, 5, 2, batch_first=True),
        _SERIES,
        {**_LSTM, "weight_ih_l1": "matrix", "weight_hh_l1": "matrix"},
    ),
    "RNN, both ways": Kind(
        lambda: nn.RNN(D, 5, batch_first=True, bidirectional=True),
        _SERIES,
        {**_LSTM, "weight_ih_l0_reverse": "matrix", "weight_hh_l0_reverse": "matrix"},
    ),
    "LSTMCell": Kind(lambda: Cells(nn.LSTMCell(D, 5)), _SERIES, {"weight_ih": "matrix", "weight_hh": "matrix"}),
    "GRUCell": Kind(lambda: Cells(nn.GRUCell(D, 5)), _SERIES, {"weight_ih": "matrix", "weight_hh": "matrix"}),
    "LSTM with dropout": Kind(
        lambda: nn.LSTM(D, 5, 2, batch_first=True, dropout=0.4),
        _SERIES,
        {**_LSTM, "weight_ih_l1": "matrix", "weight_hh_l1": "matrix"},
        draws=True,
    ),
    "MultiheadAttention": Kind(Attention, _SERIES, _ATTENTION),
    "MultiheadAttention with dropout": Kind(lambda: Attention(dropout=0.3), _SERIES, _ATTENTION, draws=True),
    "fused attention, grouped queries": Kind(
        GroupedQueries, _SERIES, {"q.weight": "matrix", "kv.weight": "matrix", "o.weight": "matrix"}
    ),
    "TransformerEncoderLayer": Kind(transformer, _SERIES, _ENCODER),
    "TransformerEncoderLayer, norm first": Kind(lambda: transformer(norm_first=True), _SERIES, _ENCODER),
    "BatchNorm1d": Kind(lambda: nn.BatchNorm1d(D), buffers=3),
    "BatchNorm2d": Kind(lambda: nn.BatchNorm2d(4), _IMAGE, buffers=3),
    "BatchNorm1d, cumulative": Kind(lambda: nn.BatchNorm1d(D, momentum=None), buffers=3),
    "BatchNorm1d without statistics": Kind(lambda: nn.BatchNorm1d(D, track_running_stats=False)),
    "BatchNorm1d, frozen in eval mode": Kind(lambda: nn.BatchNorm1d(D).eval()),
    "InstanceNorm2d": Kind(lambda: nn.InstanceNorm2d(4, affine=True), _IMAGE),
    "InstanceNorm2d with statistics": Kind(lambda: nn.InstanceNorm2d(4, track_running_stats=True), _IMAGE, buffers=2),
    "GroupNorm": Kind(lambda: nn.GroupNorm(2, 4), _IMAGE),
    "LayerNorm": Kind(lambda: nn.LayerNorm(D)),
    "LayerNorm over several dimensions": Kind(lambda: nn.LayerNorm(_IMAGE), _IMAGE),
    "RMSNorm": Kind(lambda: nn.RMSNorm(D)),
    "LocalResponseNorm": Kind(lambda: nn.LocalResponseNorm(2), _IMAGE),
    "PReLU": Kind(lambda: nn.PReLU(D)),
    "an average in a buffer": Kind(Average, buffers=1),
    "weight_norm": Kind(
        lambda: parametrizations.weight_norm(nn.Linear(D, D)),
        roles={"weight.original0": "vector", "weight.original1": "matrix"},
    ),
    "spectral_norm": Kind(
        lambda: parametrizations.spectral_norm(nn.Linear(D, D)), roles={"weight.original": "matrix"}, buffers=2
    ),
    "orthogonal": Kind(lambda: parametrizations.orthogonal(nn.Linear(D, D)), roles={"weight.original": "matrix"}),
    "Dropout": Kind(lambda: nn.Dropout(0.4), draws=True),
    "Dropout2d": Kind(lambda: nn.Dropout2d(0.4), _IMAGE, draws=True),
    "AlphaDropout": Kind(lambda: nn.AlphaDropout(0.4), draws=True),
    "RReLU": Kind(nn.RReLU, draws=True),
    "FractionalMaxPool2d": Kind(lambda: nn.FractionalMaxPool2d(2, output_size=3), _IMAGE, draws=True),
    "a mask that is drawn": Kind(Masked, draws=True),
    "stochastic depth": Kind(Depth, roles={"inner.weight": "matrix"}, draws=True),
    "MaxPool2d": Kind(lambda: nn.MaxPool2d(2), _IMAGE),
    "AdaptiveAvgPool2d": Kind(lambda: nn.AdaptiveAvgPool2d(2), _IMAGE),
    "Upsample": Kind(lambda: nn.Upsample(scale_factor=2, mode="bilinear"), _IMAGE),
    "PixelShuffle": Kind(lambda: nn.PixelShuffle(2), _IMAGE),
}


def examples(kind: Kind) -> TensorDataset:
    x = torch.randint(0, VOCABULARY, (60, TIME)) if kind.shape is None else torch.randn(60, *kind.shape)
    return TensorDataset(x, torch.randint(0, CLASSES, (60,)))


def _function(kind: Kind, made: Callable[[Kind], Any], name: str) -> None:
    def called() -> Any:
        return made(kind)

    called.__name__ = called.__qualname__ = name
    globals()[name] = called


# functions of this file, as a scenario file names them
for _number, _kind in enumerate(LAYERS.values()):
    _function(_kind, Around, f"model{_number}")
    _function(_kind, examples, f"data{_number}")
