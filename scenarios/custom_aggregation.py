"""A custom gradient aggregator: clip each gradient to the median norm to withstand one attacker.

python scenarios/custom_aggregation.py
"""

import torch

import simdist
from simdist import CompressionSettings, MeshSettings, Scenario, Sweep
from simdist.aggregation import FullGradientAggregator, Members, SignFlip, Tensors
from simdist.optimizers import AdamW
from simdist.workloads import ByteGPT


class MedianClipping(FullGradientAggregator):
    """Average the workers' gradients after clipping each to the median norm."""

    name: str = "median_clipping"

    async def chosen(self, members: Members, last: Tensors) -> Tensors:
        origin = {name: torch.zeros_like(x.select(-2, 0)) for name, x in members.gradients.items()}
        lengths = await members.distances(origin)  # [..., members], over the whole model
        weights = (lengths.nanmedian(-1, keepdim=True).values / lengths).clamp(max=1).nan_to_num(0)
        return await members.mixed(weights / members.count)


def scenario() -> Scenario:
    return Scenario(
        name="custom-aggregation",
        steps=30,
        workload=ByteGPT(width=32, depth=1, heads=2, context=32, batch=8),
        mesh=MeshSettings(replicas=4),
        optimizer=AdamW(lr=0.01),
        attack=SignFlip(workers=1, scale=10),
        compression=CompressionSettings(replicas=MedianClipping()),
    )


def sweep() -> Sweep:
    return Sweep(
        name="custom-aggregation", base=scenario(), methods={"mean": {"compression.replicas": None}, "clipped": {}}
    )


if __name__ == "__main__":
    simdist.main()
