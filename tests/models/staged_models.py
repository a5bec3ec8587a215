"""Small modules with the kinds of forward pass that must survive a split into pipeline stages."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

WIDTH, VOCABULARY, CONTEXT = 6, 11, 5


def build_vectors():
    x = torch.randn(64, WIDTH, generator=torch.Generator().manual_seed(0))
    return TensorDataset(2 * x + 1, x.tanh())


def build_tokens():
    tokens = torch.randint(VOCABULARY, (64, CONTEXT + 1), generator=torch.Generator().manual_seed(0))
    return TensorDataset(tokens[:, :-1], tokens[:, 1:])


def build_linears(count=3):
    return nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(count))


def build_sequential():
    layers = nn.Linear(WIDTH, 8), nn.ReLU(inplace=True), nn.Linear(8, 4), nn.Tanh(), nn.Linear(4, WIDTH)
    return nn.Sequential(*layers)


def build_normalized():
    return nn.Sequential(nn.BatchNorm1d(WIDTH), *build_linears(2), nn.BatchNorm1d(WIDTH))


def build_with_frozen_first_stage():
    model = build_sequential()
    model[0].requires_grad_(False)
    return model


def build_with_frozen_middle_stage():
    model = build_sequential()
    model[2].requires_grad_(False)
    return model


class Block(nn.Module):
    def __init__(self, dropout):
        super().__init__()
        self.qkv, self.dropout = nn.Linear(WIDTH, 3 * WIDTH, bias=False), nn.Dropout(dropout)

    def forward(self, x, *, mask):
        return x + self.dropout(F.scaled_dot_product_attention(*self.qkv(x).chunk(3, -1), attn_mask=mask)), mask


class Transformer(nn.Module):
    """Has tied embeddings, a mask that its blocks pass along, and returns its loss."""

    def __init__(self, final_norm=True, dropout=0.0, reentrant=None):
        super().__init__()
        self.embed, self.positions = nn.Embedding(VOCABULARY, WIDTH), nn.Parameter(torch.randn(CONTEXT, WIDTH))
        self.blocks, self.reentrant = nn.ModuleList(Block(dropout) for _ in range(3)), reentrant
        self.norm = nn.LayerNorm(WIDTH) if final_norm else nn.Identity()

    def forward(self, tokens, targets):
        x = self.embed(tokens) + self.positions[: tokens.shape[1]]
        mask = x.new_ones(x.shape[1], x.shape[1], dtype=torch.bool).tril()
        for block in self.blocks:
            if self.reentrant is None or not self.training:
                x, mask = block(x, mask=mask)
            else:
                x = checkpoint(lambda x, block=block, m=mask: block(x, mask=m)[0], x, use_reentrant=self.reentrant)
        return F.cross_entropy(F.linear(self.norm(x), self.embed.weight).flatten(0, 1), targets.flatten())


def build_without_final_norm():
    return Transformer(final_norm=False)


def build_with_dropout():
    return Transformer(dropout=0.3)


def build_checkpointed_with_dropout():
    return Transformer(dropout=0.3, reentrant=False)


def build_reentrant():
    return Transformer(reentrant=True)


class Chain(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks = build_linears()


class Residual(Chain):
    def forward(self, x):
        for block in self.blocks:
            x = x + block(F.layer_norm(x, (WIDTH,)))
        return x


class InPlaceResidual(Chain):
    def forward(self, x):
        total = torch.zeros_like(x)
        for block in self.blocks:
            total += block((x + total).tanh())
        return total


class Skip(Chain):
    def forward(self, x):
        first = self.blocks[0](x)
        return self.blocks[2](self.blocks[1](first).tanh()) * first


class Noisy(Chain):
    """Draws noise between its blocks, which is zero in the output only if all stages draw the same."""

    def __init__(self):
        super().__init__()
        self.blocks[0] = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.5))

    def forward(self, x):
        x = self.blocks[0](x)
        noise = torch.randn_like(x)
        return self.blocks[2](self.blocks[1](x + noise)) - noise


class Router(nn.Linear):
    def forward(self, x):
        y = super().forward(x)
        self.penalty = y.square().mean()
        return y.tanh()


class StoredPenalties(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks = nn.Sequential(*(Router(WIDTH, WIDTH) for _ in range(3)))

    def forward(self, x):
        return self.blocks(x) + sum(block.penalty for block in self.blocks)


class Optional(nn.Linear):
    def __init__(self):
        super().__init__(WIDTH, WIDTH)
        self.extra = nn.Parameter(torch.ones(WIDTH))

    def forward(self, x, enabled):
        return super().forward(x) + (self.extra if enabled else 0)


class SometimesUnused(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList(Optional() for _ in range(3))
        self.scale, self.never = nn.Parameter(torch.ones(())), nn.Parameter(torch.ones(2))

    def forward(self, x):
        flags = (x[0] > 2).tolist()
        for block, enabled in zip(self.blocks, flags, strict=False):
            x = block(x, enabled)
        return x * self.scale if flags[3] else x


class IndexCrosses(Chain):
    def forward(self, x):
        x = self.blocks[0](x)
        order = x.argsort(-1)
        return self.blocks[2](self.blocks[1](x)).gather(-1, order)


class NumberCrosses(Chain):
    def forward(self, x):
        x = self.blocks[0](x)
        scale = x.detach().abs().max().item()
        return self.blocks[2](self.blocks[1](x)) * scale


class SharedStatistics(Chain):
    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(WIDTH)

    def forward(self, x):
        for block in self.blocks:
            x = self.norm(block(x))
        return x


def create_token_inputs():
    return torch.zeros(2, 4, CONTEXT, dtype=torch.int64).unbind()
