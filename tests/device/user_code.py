"""Models, data and a codec as users write them, for the device tests."""

import os

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from simdist.codecs import Codec


class Classifier(nn.Module):
    def __init__(self, middle):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 8), middle, nn.ReLU(), nn.Linear(8, 8), nn.Linear(8, 3))

    def forward(self, x, y):
        return F.cross_entropy(self.layers(x), y)


class RunningCenter(nn.Module):
    """Keeps a mean outside any buffer. It moves too slowly for two losses to differ by more than rounding."""

    mean = 0.0

    def forward(self, x):
        self.mean = 0.9999 * self.mean + 0.0001 * x.detach().mean(0)
        return x - self.mean


class MedianCenter(nn.Module):
    """Uses an operator that has no deterministic CUDA kernel."""

    def forward(self, x):
        return x - x.detach().median(0).values


class DeviceOnly(nn.Module):
    """Like a fused kernel without a CPU implementation."""

    def forward(self, x):
        if x.is_cpu:
            raise NotImplementedError("no CPU kernel")
        return x


def without_cpu_kernel():
    return Classifier(DeviceOnly())


def with_hidden_state():
    return Classifier(RunningCenter())


def with_median():
    return Classifier(MedianCenter())


def with_buffers_and_dropout():
    return Classifier(nn.Sequential(nn.BatchNorm1d(8), nn.Dropout(0.2)))


def data():
    generator = torch.Generator().manual_seed(0)
    return TensorDataset(torch.randn(200, 8, generator=generator), torch.randint(3, (200,), generator=generator))


class Inspecting(Codec):
    """Sends values unchanged, and fails unless the worker computes on the device with deterministic kernels."""

    name = "inspecting"

    def encode(self, x, noise):
        if not x.is_meta:  # payload sizes are derived from meta tensors
            assert not x.is_cpu
            assert torch.are_deterministic_algorithms_enabled()
            assert not torch.backends.cudnn.allow_tf32
            assert os.environ["CUBLAS_WORKSPACE_CONFIG"]
        return (x,)

    def decode(self, payload, length, dtype, noise):
        return payload[0]
