"""Error feedback (Seide et al. 2014; arXiv 1809.07599, 1901.09847): compression error is sent in later steps."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Literal, NamedTuple

from torch import Tensor

from simdist._src.base.settings import Fraction, is_built_in
from simdist._src.training.aggregation.aggregation import AggregationResult, ReductionContexts, Tensors
from simdist._src.training.aggregation.batched_mean import combine_in_batches
from simdist._src.training.aggregation.compression import PLAIN_SGD, Compression, ReductionContext, compressions
from simdist._src.worker.codecs import VariableLengthCodec
from simdist._src.worker.codecs.config import ErrorFeedbackCodec, get_cached_codec
from simdist._src.worker.exchange import cut, exact_mean, summed, two_shot
from simdist._src.worker.program.state_layout import StateLayout


class ErrorFeedbackState(NamedTuple):
    """Error-feedback state; unused tensors are empty.

    Attributes:
        error: residual of this worker's gradient, flattened.
        sum_error: error from compressing the slice of the mean that this worker computes and all-gathers, ``[..., slice
            length]``.
        momentum: decayed sum of the gradients, flattened.
    """

    error: Tensor
    sum_error: Tensor
    momentum: Tensor


@compressions.register("error_feedback")
class ErrorFeedback(Compression):
    """Error feedback for any codec: adds the compression error to the next gradient (EF14; arXiv 1901.09847).

    For each gradient G with residual e: ``p = G + decay e``; send ``c = C(p)``; ``e = p - c``. The optimizer receives
    the mean of all c. It applies the learning rate afterward, so residuals are not rescaled when the rate changes. This
    covers EF-top-k and EF-sign.

    The codec should be a contraction. Codecs that scale values up to be unbiased (``randk(rescale=True)``) would make
    the residual grow without bound and are rejected.

    Bytes: Those of ``codec``; the residual is never sent.

    Checked against: A dense implementation (``tests/training/aggregation/test_dense_references.py``).

    Attributes:
        codec: compressor C. Linear codecs (casts, ``randk``) are all-reduced. ``gather`` codecs (``topk``) are
            all-gathered, ``(n - 1) s`` bytes for n ranks and s bytes per message. ``two_shot`` codecs (``sign``,
            ``int8``) send each slice to the rank that averages it (its owner) and gather the means. When reducing over
            ``shards``, each slice is a separate message to its owner.
        decay: factor on the residual. At 1 no error is lost (the sums telescope); smaller values forget old errors.
        momentum: momentum correction from Deep Gradient Compression (arXiv 1712.01887): compress ``u = momentum u + G``
            instead of G. That paper's momentum factor masking and clipping are not implemented.
        way_back: encoding of the means that two-shot codecs gather: ``compressed``, with a residual at each owner as in
            1-bit Adam (arXiv 2102.02888), or ``exact``, in the run's dtype. Linear codecs always return the mean in
            their own dtype, and that rounding error is lost.
    """

    name: str = "error_feedback"
    codec: ErrorFeedbackCodec = "topk"
    decay: Fraction = 1.0
    momentum: Fraction = 0.0
    way_back: Literal["compressed", "exact"] = "compressed"

    residuals: ClassVar[tuple[str, ...]] = ("error", "momentum")

    def init(self, link: ReductionContext, x: Tensor) -> ErrorFeedbackState:
        flat, codec = link.flat(x), get_cached_codec(self.codec)
        # Clone, because a view would keep the whole zero gradient alive.
        empty = flat.narrow(-1, 0, 0).clone()
        has_sum_error = not link.scatter and codec.reduction == "two_shot" and self.way_back == "compressed"
        return ErrorFeedbackState(
            flat.clone(),
            cut(flat, link.axis.size).select(-2, 0).clone() if has_sum_error else empty,
            flat.clone() if self.momentum else empty,
        )

    async def combine(
        self, gradients: Tensors, states: Mapping[str, Any], links: ReductionContexts
    ) -> AggregationResult:
        codec = get_cached_codec(self.codec)
        # A user's class may depend on names, or on the number of leading dimensions.
        if is_built_in(self) and is_built_in(codec) and not isinstance(codec, VariableLengthCodec):
            return await combine_in_batches(self, gradients, states, links)
        return await super().combine(gradients, states, links)

    async def mean(self, x: Tensor, state: Any, link: ReductionContext) -> tuple[Tensor, ErrorFeedbackState]:
        codec = get_cached_codec(self.codec)
        new = link.flat(x)
        momentum = self.momentum * state.momentum + new if self.momentum else state.momentum
        p = (momentum if self.momentum else new) + (state.error if self.decay == 1 else self.decay * state.error)
        sum_error = state.sum_error
        if codec.reduction == "sum":
            mean, own = await summed(codec, p, link)
        elif link.scatter or codec.reduction == "gather" or self.way_back == "exact":
            mean, own = await exact_mean(codec, p, link)
        else:
            mean, own, sum_error = await two_shot(codec, p, sum_error, link)
        return link.shaped(mean), ErrorFeedbackState(link.clean(p - own), sum_error, momentum)

    def completed_by(self) -> tuple[Mapping[str, Any], ...]:
        return (PLAIN_SGD,) if self.momentum else ()

    def describe_state(self, scatter: bool) -> dict[str, StateLayout]:
        return super().describe_state(scatter) | {"sum_error": "slices"}

    def memory(self, state: Any, link: ReductionContext) -> dict[str, Tensor]:
        return {"error": state.error.flatten(-1 - link.scatter)}
