"""A custom codec: 2-bit gradients compared with fp32 across bandwidths.

    python scenarios/custom_codec.py

The fields of the class are its settings: `codec: "custom_codec.py:Ternary(threshold=1)"`.
"""

from typing import ClassVar

import torch
from torch import Tensor

import simdist
from simdist import (
    CompressionSettings,
    ComputeSettings,
    EngineSettings,
    MeshSettings,
    Scenario,
    Sweep,
)
from simdist.aggregation import ErrorFeedback
from simdist.codecs import Codec, Noise, Payload, pack, unpack
from simdist.network import Star
from simdist.optimizers import AdamW
from simdist.workloads import ByteGPT


class Ternary(Codec):
    """Quantize small elements to zero and the rest to plus or minus their mean magnitude (arXiv 1605.04711)."""

    name: ClassVar[str] = "ternary"
    threshold: float = 0.7

    supports_stacking = True  # leading dimensions may index workers

    def encode(self, x: Tensor, noise: Noise) -> Payload:  # [..., length]: one message per row
        size = x.abs()
        large = size > self.threshold * size.mean(-1, keepdim=True)
        scale = (size * large).sum(-1, keepdim=True) / large.sum(-1, keepdim=True).clamp(min=1)
        return pack(large * (1 + (x < 0).int()), 2), scale  # the bytes of these tensors are counted

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        codes, scale = unpack(payload[0], 2, length), payload[1].to(dtype)
        return scale * ((codes == 1).to(dtype) - (codes == 2).to(dtype))


def scenario() -> Scenario:
    return Scenario(
        name="custom-codec",
        steps=100,
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=8),
        mesh=MeshSettings(replicas=4),  # DDP
        optimizer=AdamW(lr=0.01),
        # Error feedback adds the quantization error to the next gradient.
        compression=CompressionSettings(replicas=ErrorFeedback(codec=Ternary())),
        network=Star(bandwidth="100Mbit/s", latency="50us"),
        compute=ComputeSettings(device="cpu-core"),
        engine=EngineSettings(name="stacked", threads=1),
    )


def sweep() -> Sweep:
    return Sweep(name="custom-codec", base=scenario(), methods={"fp32": {"compression.replicas": None}, "ternary": {}})


if __name__ == "__main__":
    simdist.main(retime={"network.bandwidth": ["1Mbit/s", "10Mbit/s", "100Mbit/s", "1Gbit/s"]}, report=True)
