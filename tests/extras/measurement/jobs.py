"""Small scenarios for real jobs."""

import torch
from torch import nn

from simdist import Scenario, Sweep

DECODER = {"name": "decoder", "width": 32, "depth": 2, "heads": 2, "hidden": 128, "context": 8, "vocabulary": 256}
MODULE = {
    "name": "module",
    "model": f"{__name__}:get_shared_model",
    "loss": "torch.nn.functional:mse_loss",
    "dataset": f"{__name__}:make_data",
    "batch": 4,
}
STREAMING = {"name": "streaming_diloco", "every": 4, "fragments": 2, "delay": 1}
QUANTIZED = {"name": "error_feedback", "codec": "int4(bucket=64)"}
with torch.random.fork_rng():
    torch.manual_seed(0)
    SHARED = nn.Sequential(
        nn.Linear(8, 255), nn.Tanh(), nn.BatchNorm1d(255), nn.Dropout(), nn.Linear(255, 128), nn.Linear(128, 2)
    )
SHARED.scale = nn.Parameter(torch.tensor(0.5))
SHARED.register_forward_hook(lambda module, inputs, output: module.scale * output)


def get_shared_model():
    return SHARED


def make_data():
    x = torch.randn(200, 8, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(x, x[:, :2].sin())


def scenario():
    return Scenario(
        workload=DECODER,
        optimizer={"name": "sgd", "lr": 0.1},
        lr_schedule={"warmup": 3},
        compute={"device": "cpu-core"},
        steps=4,
    )


def sweep():
    hybrid = {"mesh.replicas": 2, "mesh.shards": 2}
    methods = {
        "FSDP": {"mesh.shards": 4, "accumulate": 2, "activation_checkpointing": True, "network.mtu": 1500},
        "HSDP": hybrid | {"optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 4}, "overlap": "dataflow"},
        "DiLoCo": hybrid | {"schedule": {"name": "diloco", "every": 2}, "mesh.reshard_after_forward": False},
        "streaming": {"mesh.replicas": 4, "schedule": STREAMING, "compression.replicas": QUANTIZED},
        "sharded module": hybrid | {"workload": MODULE, "accumulate": 2, "accumulate_sync": "shards"},
        "DDP module": {"mesh.replicas": 4, "workload": MODULE, "accumulate": 2, "clip_grad_norm": 0.5},
        "smaller": {"mesh.shards": 2},
    }
    return Sweep(base=scenario(), methods=methods)
