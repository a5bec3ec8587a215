"""A variant of Orth-Dion whose rank shrinks with the run's progress, and whose replicas exchange bfloat16 factors.

python scenarios/custom_shrinking_rank.py --set optimizer.final_rank=2
"""

from typing import Any

from torch import Tensor

import simdist
from simdist.exchange import Channel
from simdist.network import Star
from simdist.optimizers import FollowsProgress, OrthDion, Stack
from simdist.program import Worker
from simdist.settings import PositiveInt
from simdist.workloads import ByteGPT


class ShrinkingOrthDion(FollowsProgress, OrthDion):
    """Orth-Dion whose rank falls linearly from `rank` to `final_rank`."""

    final_rank: PositiveInt = 4

    async def adapt(self, stack: Stack, worker: Worker, seen: Any, state: Any) -> Any:
        # After each step. The columns of `state.basis`, [matrices, rows, rank], set the next step's rank.
        first = self.low_rank(stack.shape)
        rank = round(first + (self.final_rank - first) * self.progress(state.step))
        return state._replace(basis=state.basis[..., :rank])

    async def exchange_factor(self, stack: Stack, part: str, factor: Tensor, channel: Channel) -> tuple[Tensor, Tensor]:
        # `part` is "P" or "W", and `factor` is [matrices, rows, rank]. Return the replicas' mean and what was sent.
        sent = factor.bfloat16()
        gathered = await channel.axis.all_gather(sent[None], -4, wire="packed")  # [replicas, matrices, rows, rank]
        return gathered.to(factor.dtype).mean(0), sent.to(factor.dtype)


def scenario() -> simdist.Scenario:
    return simdist.Scenario(
        name="custom-shrinking-rank",
        steps=60,
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=8),
        mesh=simdist.MeshSettings(replicas=2, shards=2),
        optimizer=ShrinkingOrthDion(lr=0.03, rank=16),
        network=Star(bandwidth="100Mbit/s", latency="1ms"),
        compute=simdist.ComputeSettings(device="rtx4090"),
    )


if __name__ == "__main__":
    simdist.main()
