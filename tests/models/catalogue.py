"""Typical user models with their expected parameter roles, FLOPs and training settings."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import Any

from simdist._src.runs.scenario import Scenario
from tests.models import char_lstm, lora, mixture, nano_gpt, resnet, vit


@dataclass(frozen=True)
class Model:
    """A file that defines ``model``, ``data``, ``forward_flops`` and optionally ``loss``.

    Attributes:
        roles: Expected roles of the non-vector parameters, by name (``{i}`` stands for each index).
        changing: Number of buffers that training updates.
        workload: Additional workload settings.
    """

    file: ModuleType
    roles: dict[str, str]
    changing: int = 0
    workload: dict[str, Any] = field(default_factory=dict)

    @property
    def forward_flops(self) -> Callable[[int], int]:
        found: Callable[[int], int] = self.file.forward_flops
        return found

    def scenario(
        self,
        mesh: tuple[int, int],
        engine: dict[str, Any] | None = None,
        reshard_after_forward: bool | None = None,
        **changes: Any,
    ) -> Scenario:
        """Return a three-step float64 scenario with weight decay, so that every trainable parameter changes."""
        path = Path(str(self.file.__file__))
        return Scenario.from_dict(
            {
                "seed": 3,
                "steps": 3,
                "dtype": "float64",
                "workload": {
                    "name": "module",
                    "model": f"{path}:model",
                    "loss": f"{path}:loss" if hasattr(self.file, "loss") else None,
                    "dataset": f"{path}:data",
                    "batch": 4,
                    "validation_batches": 2,
                    **self.workload,
                },
                "mesh": {
                    "replicas": mesh[0],
                    "shards": mesh[1],
                    "reshard_after_forward": reshard_after_forward,
                },
                "optimizer": {"name": "adamw", "lr": 0.01, "weight_decay": 0.1},
                "engine": engine or {"name": "inline"},
                **changes,
            }
        )


def _conv(block: str) -> dict[str, str]:
    return {f"{block}.conv1.weight": "matrix", f"{block}.conv2.weight": "matrix"}


_RESNET = {"conv1.weight": "embedding", "fc.weight": "head"}
for _layer in range(1, 5):
    for _block in range(2):
        _RESNET |= _conv(f"layer{_layer}.{_block}")
    if _layer > 1:
        _RESNET[f"layer{_layer}.0.downsample.0.weight"] = "matrix"

_GPT = {"transformer.wte.weight": "embedding", "transformer.wpe.weight": "embedding"}
for _i in range(2):
    for _name in ("attn.c_attn", "attn.c_proj", "mlp.c_fc", "mlp.c_proj"):
        _GPT[f"transformer.h.{_i}.{_name}.weight"] = "matrix"

_VIT = {"patch_embed.weight": "embedding", "head.weight": "head"}
for _i in range(2):
    for _name in ("attn.in_proj_weight", "attn.out_proj.weight", "mlp.0.weight", "mlp.3.weight"):
        _VIT[f"blocks.{_i}.{_name}"] = "matrix"

_LSTM = {"embed.weight": "embedding", "head.weight": "head"}
for _i in range(2):
    _LSTM |= {f"rnn.weight_ih_l{_i}": "matrix", f"rnn.weight_hh_l{_i}": "matrix"}

_MIXTURE = {"embed.weight": "embedding", "head.weight": "head"}
_LORA = {"embed.weight": "embedding", "head.weight": "head"}
for _i in range(2):
    _MIXTURE |= {f"layers.{_i}.{_name}": "matrix" for _name in ("router.weight", "up", "down")}
    for _name in ("q", "v"):
        _LORA |= {f"layers.{_i}.{_name}.{_part}.weight": "matrix" for _part in ("base", "a", "b")}
    _LORA |= {f"layers.{_i}.{_name}.weight": "matrix" for _name in ("k", "o", "up", "down")}

MODELS = {
    "nanoGPT": Model(nano_gpt, _GPT),
    "ResNet-18": Model(resnet, _RESNET, changing=60),
    "ViT with stochastic depth": Model(vit, _VIT),
    "char-LSTM": Model(char_lstm, _LSTM),
    "mixture of experts": Model(mixture, _MIXTURE),
    "LoRA transformer": Model(lora, _LORA),
}
