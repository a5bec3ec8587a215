"""The all-to-alls of expert parallelism in mixture-of-experts models, simulated on meta tensors.

As in GShard (Lepikhin et al., arXiv 2006.16668), one all-to-all dispatches the tokens to their experts and another
returns the outputs. Routing is assumed to be balanced, so all messages have the same size. As in tensor parallelism,
these collectives are uncompressed, do not overlap with computation, and are recorded after their layer's computation.

For L layers with k of E experts active and a residual stream of A bytes, each of N workers sends (N - 1) / N times L (2
k A + 8 E) bytes forward, and 2 L k A backward, per micro-batch. Activation checkpointing repeats the forward bytes. A
token is sent once for each of its experts, even if they share a worker.
"""

from __future__ import annotations

import torch

from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.pass_order import SegmentPass
from simdist._src.worker.program import Axis
from simdist._src.worker.program.transfer_labels import EXPERT_BACKWARD, EXPERT_FORWARD, cached_label

#: The ledger's name for each dtype that is sent unchanged.
CODEC_NAMES = {
    torch.float64: "fp64",
    torch.float32: "fp32",
    torch.bfloat16: "bf16",
    torch.float16: "fp16",
    torch.int64: "int64",
}
#: The all-to-alls of a forward pass. Receivers first need each expert's token count, to allocate their buffers.
_FORWARD_PARTS = "counts", "dispatch", "combine"


async def exchange_tokens(job: Job, segment: SegmentPass) -> None:
    """Simulate the MoE dispatch and combine all-to-alls of ``segment``, a part of one FSDP unit's forward pass."""
    await _issue(job, segment, EXPERT_FORWARD, _FORWARD_PARTS)


async def exchange_token_grads(job: Job, segment: SegmentPass) -> None:
    """Simulate the MoE all-to-alls of ``segment``, a part of one FSDP unit's backward pass.

    With activation checkpointing, a non-root unit first repeats its forward all-to-alls.
    """
    recomputed = () if job.activation_checkpointing == "none" or segment.unit.root else _FORWARD_PARTS
    await _issue(job, segment, EXPERT_BACKWARD, (*recomputed, "combine", "dispatch"))


async def _issue(job: Job, segment: SegmentPass, purpose: str, parts: tuple[str, ...]) -> None:
    split = job.task.expert_split
    if split is None or segment.stretch is None:
        return
    if job.task.stretches and not job.task.stretches[segment.stretch].ends:  # once for each call of the unit
        return
    for layer in split.layers.get(segment.unit.name, ()):
        for part in parts:
            dtype = torch.int64 if part == "counts" else getattr(torch, job.computes_in)
            numel = layer.experts if part == "counts" else layer.numel
            label = cached_label(purpose, f"{segment.unit.name}:{part}", "packed", CODEC_NAMES[dtype])
            x = torch.empty(split.size, -(-numel // split.size), dtype=dtype, device="meta")
            await Axis.from_rank("experts", split.size, 0, label).all_to_all(x, split_dim=-2, concat_dim=-1)
