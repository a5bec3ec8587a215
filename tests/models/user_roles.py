"""Modules in which a weight's role cannot be inferred from its name, layer type or registration order."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor, nn

D, V = 8, 13


class HeadFirst(nn.Module):
    """The read-out is registered before the hidden layers."""

    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(D, 3)
        self.inlet = nn.Linear(D, D)
        self.hidden = nn.Linear(D, D)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.head(torch.relu(self.hidden(torch.relu(self.inlet(x)))))
        return out


class TiedByFunction(nn.Module):
    """The head is the embedding's weight, without a layer of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.wte = nn.Embedding(V, D)
        self.up, self.down = nn.Linear(D, 2 * D), nn.Linear(2 * D, D)

    def forward(self, i: Tensor) -> Tensor:
        x = self.wte(i)
        return F.linear(x + self.down(F.gelu(self.up(x))), self.wte.weight)


class Conv1D(nn.Module):
    """A linear layer whose weight is (in, out), as GPT-2's in Hugging Face's transformers."""

    def __init__(self, inside: int, outside: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.randn(inside, outside) / inside**0.5)
        self.bias = nn.Parameter(torch.zeros(outside))

    def forward(self, x: Tensor) -> Tensor:
        return torch.addmm(self.bias, x.view(-1, x.shape[-1]), self.weight).view(*x.shape[:-1], -1)


class Transposed(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.c_attn, self.c_proj, self.score = Conv1D(D, 2 * D), Conv1D(2 * D, D), nn.Linear(D, 3)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.score(self.c_proj(torch.relu(self.c_attn(x))))
        return out


class TwoHeads(nn.Module):
    """A policy and a value, as in reinforcement learning; and a table that nothing but an index reads."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Linear(D, D)
        self.policy, self.value = nn.Linear(D, 3), nn.Linear(D, 1)
        self.bias_table = nn.Parameter(torch.zeros(5, 3))

    def forward(self, x: Tensor) -> Tensor:
        y = torch.relu(self.body(x))
        return self.policy(y) * self.value(y) + self.bias_table[torch.arange(len(x)) % 5]


class Latents(nn.Module):
    """Learned queries that a Linear reads; positions that are added; gains of two dimensions."""

    def __init__(self) -> None:
        super().__init__()
        self.latents = nn.Parameter(torch.randn(4, D))
        self.positions = nn.Parameter(torch.randn(1, 4, D))
        self.gain = nn.Parameter(torch.ones(4, D))
        self.q, self.kv, self.out = nn.Linear(D, D), nn.Linear(D, 2 * D), nn.Linear(D, 3)

    def forward(self, x: Tensor) -> Tensor:
        q = self.q(self.latents.expand(len(x), -1, -1)) + self.positions
        k, v = self.kv(x.unsqueeze(1)).chunk(2, -1)
        y = (q @ k.mT).softmax(-1) @ v * self.gain
        out: Tensor = self.out(y.mean(1))
        return out


class Einsum(nn.Module):
    """Projections by head, as matrices of three dimensions, and experts that are picked one by one."""

    def __init__(self) -> None:
        super().__init__()
        self.w = nn.Parameter(torch.randn(D, 2, D // 2))
        self.experts = nn.Parameter(torch.randn(3, D, D))
        self.head = nn.Linear(D, 3)

    def forward(self, x: Tensor) -> Tensor:
        y = torch.einsum("bd,dhe->bhe", x, self.w).flatten(1)
        y = sum(y @ self.experts[e] for e in range(3))
        out: Tensor = self.head(torch.relu(y))
        return out


class Convolutions(nn.Module):
    """A small U-Net: depthwise, grouped and transposed kernels, and a convolution that reads out."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Conv2d(1, 4, 3, padding=1)
        self.depthwise = nn.Conv2d(4, 4, 3, padding=1, groups=4)
        self.down = nn.Conv2d(4, 8, 2, 2, groups=2)
        self.up = nn.ConvTranspose2d(8, 4, 2, 2)
        self.out = nn.Conv2d(8, 3, 1)

    def forward(self, x: Tensor) -> Tensor:
        x = torch.relu(self.depthwise(torch.relu(self.stem(x))))
        y = torch.relu(self.up(torch.relu(self.down(x))))
        out: Tensor = self.out(torch.cat([x, y], 1)).mean((-2, -1))
        return out


class Squared(torch.autograd.Function):
    """A matmul wrapped in a custom autograd function."""

    @staticmethod
    def forward(ctx: torch.autograd.function.FunctionCtx, x: Tensor, w: Tensor) -> Tensor:
        ctx.save_for_backward(x, w)
        return x @ w.T

    @staticmethod
    def backward(ctx: torch.autograd.function.FunctionCtx, g: Tensor) -> tuple[Tensor, Tensor]:  # type: ignore[override] # one gradient
        x, w = ctx.saved_tensors  # type: ignore[attr-defined] # of this function
        return g @ w, g.T @ x


class OwnLinear(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        found: Tensor = Squared.apply(x, self.weight)
        return found


class Custom(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inlet, self.hidden, self.head = nn.Linear(D, D), OwnLinear(D, D, bias=False), nn.Linear(D, 3)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.head(torch.relu(self.hidden(torch.relu(self.inlet(x)))))
        return out
