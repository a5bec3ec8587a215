"""The time that eager PyTorch needs on a CPU for updates and error feedback, beyond that of fused kernels."""

from __future__ import annotations

from typing import NamedTuple

from simdist._src.clock.communication.descriptors import ComputeOp


class EagerCosts(NamedTuple):
    """Constants that are fitted to real jobs with ``simdist.optim`` (analysis/fidelity/cpu_updates).

    Attributes:
        call_seconds: the time of an operation's Python code and small operators, whatever its size.
        traffic_factor: the time for memory traffic with temporary tensors, relative to that of one fused kernel.
    """

    call_seconds: float
    traffic_factor: float


def is_unfused(op: ComputeOp) -> bool:
    """Return whether ``op`` describes as one kernel what eager code does with several operators.

    ``compute.mfu`` covers ``training`` work. Launched scripts count their operators' traffic, without FLOPs. Codecs
    are recorded for each parameter, but a job encodes equal shapes together.
    """
    return op.work != "training" and op.flops > 0 and op.purpose not in ("encode", "decode")
