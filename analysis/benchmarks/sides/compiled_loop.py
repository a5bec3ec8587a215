"""The peer of the GPU benchmark: plain mixed-precision training of a Llama-style decoder in one process.

It shares no code with simdist's decoder or optimizers. Tensors of equal shape are stacked, so that an update takes a
few batched kernels, and a step reads nothing from the device.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from analysis.benchmarks.sides.work import BETAS
from simdist.program.random import normal

BLOCK_LAYERS = ("norm1", "attn.q", "attn.k", "attn.v", "attn.out", "norm2", "mlp.gate", "mlp.up", "mlp.down")


def apply_block(x: Tensor, weights: Sequence[Tensor], cos: Tensor, sin: Tensor) -> Tensor:
    """Run one block on ``x`` [batch, context, width]. The rotary tables are [context, head size / 2]."""
    norm1, query, key, value, out, norm2, gate, up, down = weights

    def project_heads(h: Tensor, weight: Tensor) -> Tensor:
        return F.linear(h, weight).view(*h.shape[:2], -1, 2 * cos.shape[-1]).transpose(1, 2)

    def rotate(heads: Tensor) -> Tensor:
        first, second = heads.chunk(2, -1)
        return torch.cat([first * cos - second * sin, first * sin + second * cos], -1)

    h = F.rms_norm(x, norm1.shape, norm1, 1e-5)
    q, k, v = rotate(project_heads(h, query)), rotate(project_heads(h, key)), project_heads(h, value)
    x = x + F.linear(F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2), out)
    h = F.rms_norm(x, norm2.shape, norm2, 1e-5)
    return x + F.linear(F.silu(F.linear(h, gate)) * F.linear(h, up), down)


def compute_loss(x: Tensor, norm: Tensor, head: Tensor, targets: Tensor) -> Tensor:
    logits = F.linear(F.rms_norm(x, norm.shape, norm, 1e-5), head)
    return F.cross_entropy(logits.float().flatten(0, 1), targets.flatten())


def orthonormalize(tall: Tensor) -> Tensor:
    """Return the Q of a Cholesky QR in float64 of ``tall`` [matrices, rows, rank]."""
    tall = tall.double()
    gram = tall.mT @ tall
    gram.diagonal(dim1=1, dim2=2).mul_(1 + 1e-12)
    upper = torch.linalg.cholesky_ex(gram, upper=True).L
    # On a GPU, inverting the small factor and multiplying is faster than a solve with all rows.
    identity = torch.eye(upper.shape[1], dtype=upper.dtype, device=upper.device).expand_as(upper)
    inverse: Tensor = torch.linalg.solve_triangular(upper, identity, upper=True)
    return (tall @ inverse).float()


class Muon:
    """Muon with the defaults of KellerJordan/Muon, for one stack [matrices, rows, columns]."""

    def __init__(self, stack: Tensor, dtype: torch.dtype) -> None:
        self._momentum, self._dtype = torch.zeros_like(stack), dtype

    def update(self, stack: Tensor, grad: Tensor, lr: float) -> None:
        rows, columns = stack.shape[1:]
        x = grad.lerp_(self._momentum.lerp_(grad, 0.05), 0.95).to(self._dtype)
        x = x.mT if rows > columns else x
        x = x / (x.norm(dim=(1, 2), keepdim=True) + 1e-7)
        for _ in range(5):
            gram = x @ x.mT
            x = x.baddbmm(gram.baddbmm(gram, gram, beta=-4.775, alpha=2.0315), x, beta=3.4445)
        stack.sub_(x.mT if rows > columns else x, alpha=lr * math.sqrt(max(1, rows / columns)))


class OrthDion:
    """Orth-Dion's momentum form for one stack. The matrices' ``names`` seed their bases, as in simdist."""

    def __init__(self, stack: Tensor, names: Sequence[str], fraction: float) -> None:
        shape = stack.shape[1], round(fraction * min(stack.shape[1:]))
        self._momentum = torch.zeros_like(stack)
        self._basis = orthonormalize(torch.stack([normal(shape, 0, f"V/{name}") for name in names]).to(stack))

    def update(self, stack: Tensor, grad: Tensor, lr: float) -> None:
        momentum = self._momentum.add_(grad)
        left = orthonormalize(momentum.mT @ self._basis)
        right = momentum @ left
        self._basis = orthonormalize(right)
        momentum.baddbmm_(right, left.mT, alpha=-0.5)
        stack.baddbmm_(self._basis, left.mT, alpha=-lr * math.sqrt(stack.shape[1] / stack.shape[2]))


class PlainLoop:
    """Float32 weights with their optimizer. On a GPU, the passes are compiled and run on a bfloat16 copy.

    Args:
        initial: the weights of a ``decoder`` by name, on the device that trains them.
        optimizer: the ``optimizer`` section of the equivalent scenario.
    """

    def __init__(self, initial: Mapping[str, Tensor], heads: int, context: int, optimizer: Mapping[str, Any]) -> None:
        embedding = initial["embed.weight"]
        self._dtype = torch.bfloat16 if embedding.is_cuda else torch.float32
        self._lr = optimizer["lr"]
        self._depth = sum(name.endswith("norm1.weight") for name in initial)
        groups = defaultdict(list)
        for name, x in initial.items():
            groups[name.startswith("blocks.") and x.ndim == 2, x.shape].append(name)
        self._names = list(groups.values())
        self._stacks = [torch.stack([initial[name] for name in names]) for names in self._names]
        self._spectral: list[tuple[Tensor, Muon | OrthDion]] = []
        others = []
        for (is_hidden, _), names, stack in zip(groups, self._names, self._stacks, strict=True):
            if not is_hidden or optimizer["name"] == "adamw":
                others.append(stack)
            elif optimizer["name"] == "muon":
                self._spectral.append((stack, Muon(stack, self._dtype)))
            else:
                self._spectral.append((stack, OrthDion(stack, names, optimizer["rank_fraction"])))
        self._adamw = torch.optim.AdamW(others, self._lr, BETAS, weight_decay=0.0, fused=True)
        size = embedding.shape[1] // heads
        angles = torch.arange(context)[:, None] * 10_000.0 ** (-torch.arange(0, size, 2, dtype=torch.float64) / size)
        self._tables = [table.to(embedding.device, self._dtype) for table in (angles.cos(), angles.sin())]
        # With ``fullgraph``, too many shapes in one process raise an error instead of running eagerly.
        self._block = torch.compile(apply_block, fullgraph=True, dynamic=False) if embedding.is_cuda else apply_block
        self._loss = torch.compile(compute_loss, fullgraph=True, dynamic=False) if embedding.is_cuda else compute_loss

    def step(self, tokens: Tensor, micro: int) -> Tensor:
        """Train on ``tokens`` [sequences, context + 1] in passes of ``micro`` sequences, and return their mean loss."""
        weights = {
            name: x.detach().requires_grad_()
            for names, stack in zip(self._names, self._stacks, strict=True)
            for name, x in zip(names, stack.to(self._dtype), strict=True)
        }
        losses = [self._accumulate(weights, part, len(part) / len(tokens)) for part in tokens.split(micro)]
        self._adamw.step()
        for stack, optimizer in self._spectral:
            assert stack.grad is not None
            optimizer.update(stack, stack.grad, self._lr)
        for stack in self._stacks:
            stack.grad = None
        return torch.stack(losses).sum()

    def _accumulate(self, weights: Mapping[str, Tensor], tokens: Tensor, share: float) -> Tensor:
        """Add the gradient of ``share`` times the loss to the stacks, and return that product."""
        x = F.embedding(tokens[:, :-1], weights["embed.weight"])
        for index in range(self._depth):
            x = self._block(x, [weights[f"blocks.{index}.{layer}.weight"] for layer in BLOCK_LAYERS], *self._tables)
        loss: Tensor = share * self._loss(x, weights["norm.weight"], weights["head.weight"], tokens[:, 1:])
        grads = dict(zip(weights, torch.autograd.grad(loss, [*weights.values()]), strict=True))
        for names, stack in zip(self._names, self._stacks, strict=True):
            grad = torch.stack([grads.pop(name) for name in names])
            stack.grad = grad.float() if stack.grad is None else stack.grad.add_(grad)
        return loss.detach()
