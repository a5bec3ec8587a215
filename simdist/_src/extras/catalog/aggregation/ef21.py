"""EF21 (arXiv 2106.05203, 2110.03294): workers send compressed corrections to their gradient estimates."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Literal, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.settings import PositiveFraction
from simdist._src.training.aggregation.compression import PLAIN_SGD, Compression, ReductionContext, compressions
from simdist._src.worker.codecs import native
from simdist._src.worker.codecs.config import ErrorFeedbackCodec, get_cached_codec
from simdist._src.worker.exchange import exact_mean
from simdist._src.worker.program.state_layout import StateLayout
from simdist._src.worker.program.step_pattern import StepPattern


class EF21State(NamedTuple):
    """EF21 state, as flattened tensors.

    Attributes:
        own: this worker's gradient estimate.
        mean: the mean of all ranks' estimates (only this rank's slice when reducing over ``shards``).
        momentum: moving average of this worker's gradients; empty without momentum.
        started: 0 before the first step, then 1.
    """

    own: Tensor
    mean: Tensor
    momentum: Tensor
    started: Tensor


@compressions.register("ef21")
class EF21(Compression):
    """EF21: each worker sends the compressed difference between its gradient and an estimate (arXiv 2106.05203).

    Worker i keeps a momentum ``v_i = (1 - eta) v_i + eta G_i`` of its gradient G_i, and an estimate g_i of it. It sends
    ``c_i = C(v_i - g_i)`` and updates ``g_i += c_i``. The optimizer receives ``g += mean c_i``, which always equals the
    mean of the g_i. Plain EF21 (eta 1) stalls on noisy gradients; ``eta`` below 1 gives EF21-SGDM.

    As for error feedback, the codec should be a contraction.

    Bytes: Those of ``codec``. If its collective sends the mean back, it does so in the run's dtype, because rounding it
    again would permanently separate g from the mean of the g_i.

    Checked against: A dense implementation (``tests/training/aggregation/test_dense_references.py``).

    Attributes:
        codec: compressor C; see ``error_feedback`` for the collective that each codec uses.
        eta: weight of the new gradient in the momentum; 1 disables momentum.
        start: initial estimate: ``zero``, or ``dense`` to send the first gradient uncompressed in the run's dtype.
    """

    name: str = "ef21"
    codec: ErrorFeedbackCodec = "topk"
    eta: PositiveFraction = 1.0
    start: Literal["zero", "dense"] = "zero"

    residuals: ClassVar[tuple[str, ...]] = ("own", "momentum")

    @property
    def step_pattern(self) -> StepPattern:
        return StepPattern(startup=1)

    def init(self, link: ReductionContext, x: Tensor) -> EF21State:
        flat = link.flat(x)
        # The mean is identical on all replicas, so a cohort stores only one copy.
        mean = link.worker.ops.alike(flat.new_zeros(flat.shape[-1]))
        momentum = (flat if self.eta < 1 else flat.narrow(-1, 0, 0)).clone()
        return EF21State(flat.clone(), mean, momentum, torch.zeros((), dtype=x.dtype))

    async def mean(self, x: Tensor, state: Any, link: ReductionContext) -> tuple[Tensor, EF21State]:
        flat, first = link.flat(x), not bool(state.started)
        momentum = state.momentum
        if self.eta < 1:
            momentum = flat if first else (1 - self.eta) * momentum + self.eta * flat
        target = momentum if self.eta < 1 else flat
        if first and self.start == "dense":
            mean, own = await exact_mean(get_cached_codec(native(target.dtype)), target, link)
        else:
            change, sent = await exact_mean(get_cached_codec(self.codec), target - state.own, link)
            own, mean = state.own + link.clean(sent), state.mean + link.clean_mean(change)
        return link.shaped(mean), EF21State(own, mean, momentum, torch.ones_like(state.started))

    def completed_by(self) -> tuple[Mapping[str, Any], ...]:
        return (PLAIN_SGD,) if self.eta < 1 else ()

    def describe_state(self, scatter: bool) -> dict[str, StateLayout]:
        return super().describe_state(scatter) | {"mean": "mean_rows"}

    def memory(self, state: Any, link: ReductionContext) -> dict[str, Tensor]:
        return {"estimate": state.own.flatten(-1 - link.scatter)}
