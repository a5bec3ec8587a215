"""Modules that compute in several dtypes, or that compute their own loss."""

from functools import partial

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

BATCH, LENGTH, WIDTH = 2, 4, 8
#: The forward FLOPs of one micro-batch in each of the linear layers, the convolution and the attention.
LINEAR = 2 * BATCH * LENGTH * WIDTH * WIDTH
CONVOLUTION = 2 * BATCH * LENGTH * LENGTH * WIDTH
ATTENTION = 4 * BATCH * LENGTH * LENGTH * WIDTH


class Plain(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.head = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.conv = nn.Conv1d(LENGTH, LENGTH, 1)

    def mix(self, x):
        x = self.conv(x).unsqueeze(1)
        return F.scaled_dot_product_attention(x, x, x).squeeze(1)

    def forward(self, x):
        return self.head(self.mix(self.first(x)))


class Autocast(Plain):
    device, dtype = "cpu", torch.bfloat16

    def forward(self, x):
        with torch.autocast(self.device or x.device.type, self.dtype):
            return super().forward(x)


class OwnDevice(Autocast):
    device = None


class ForGPU(Autocast):
    device = "cuda"


class Half(Autocast):
    dtype = torch.float16


class Partly(Plain):
    def forward(self, x):
        with torch.autocast("cpu", torch.bfloat16):
            with torch.autocast("cpu", enabled=False):
                x = self.first(x)
            x = self.mix(x)
        return self.head(x.float())


class WideHead(Plain):
    def forward(self, x):
        return F.linear(self.mix(self.first(x)).float(), self.head.weight.float(), self.head.bias.float())


class OwnLoss(Plain):
    def forward(self, x, targets):
        return self.read_out(self.mix(self.first(x)), targets)

    def read_out(self, x, targets):
        return cross_entropy(self.head(x).flatten(0, 1), targets.flatten())


class CheckpointedLoss(OwnLoss):
    def read_out(self, x, targets):
        return checkpoint(partial(OwnLoss.read_out, self), x, targets, use_reentrant=False)


class WrittenLoss(OwnLoss):
    def read_out(self, x, targets):
        return self.head(x).square().mean()


def loss(logits, targets):
    return -logits.log_softmax(-1).gather(-1, targets.unsqueeze(-1)).mean()


def make_inputs():
    return torch.randn(BATCH, LENGTH, WIDTH)


def make_data():
    return TensorDataset(torch.randn(40, LENGTH, WIDTH), torch.randint(WIDTH, (40, LENGTH)))
