"""A small regression model with a LoRA adapter whose parameters are named as PEFT names them."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

WIDTH, RANK = 6, 2
A, B = "layer.lora_A.default.weight", "layer.lora_B.default.weight"


class LoraLinear(nn.Module):
    def __init__(self, inputs, outputs, rank):
        super().__init__()
        self.base_layer = nn.Linear(inputs, outputs).requires_grad_(False)
        self.lora_A = nn.ModuleDict({"default": nn.Linear(inputs, rank, bias=False)})
        self.lora_B = nn.ModuleDict({"default": nn.Linear(rank, outputs, bias=False)})
        nn.init.zeros_(self.lora_B["default"].weight)

    def forward(self, x):
        return self.base_layer(x) + self.lora_B["default"](self.lora_A["default"](x))


class LoraModel(nn.Module):
    def __init__(self, rank=RANK):
        super().__init__()
        self.layer = LoraLinear(WIDTH, WIDTH, rank)

    def forward(self, x):
        return self.layer(x).tanh()


def build_model():
    return LoraModel()


def build_dataset():
    x = torch.randn(120, WIDTH, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, x.flip(1).tanh())


LORA_WORKLOAD = {
    "name": "module",
    "model": build_model,
    "dataset": build_dataset,
    "loss": "torch.nn.functional:mse_loss",
    "batch": 4,
    "validation_batches": 1,
}
