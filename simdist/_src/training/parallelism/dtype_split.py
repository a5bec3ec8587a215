"""The division of a pass's work by the dtypes in which its matmuls run, so that each part is timed at its own rate."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from simdist._src.base.compute_types import DtypeFlops, MatmulDtype, PassOperators


class PassPart(NamedTuple):
    """The work of a pass that runs in one dtype, and its ``share`` of the pass's FLOPs."""

    dtype: MatmulDtype
    flops: float
    operators: PassOperators | None
    share: float = 1.0


def split_by_dtype(whole: PassPart, traced: Sequence[DtypeFlops], *, backward: bool = False) -> list[PassPart]:
    """Divide a pass in proportion to the ``traced`` FLOPs, separately for attention and for other matmuls.

    What ran in the dtype of the parameters takes that of ``whole``. If that is float8, so does all 16-bit work.
    """
    if not (traced and whole.flops):
        return [whole]
    inherited = ("", "bfloat16", "float16") if whole.dtype == "float8" else ("",)
    traced = [share._replace(dtype=whole.dtype) if share.dtype in inherited else share for share in traced]
    matmuls, attention = (
        _find_shares([share for share in traced if share.is_attention == kind] or traced, backward)
        for kind in (False, True)
    )
    dtypes = list(matmuls | attention)
    if len(dtypes) == 1:
        return [whole._replace(dtype=dtypes[0])]
    operators = whole.operators or PassOperators()
    parts = []
    for dtype in dtypes:
        attends = attention.get(dtype, 0.0)
        flops = (whole.flops - operators.attention_flops) * matmuls.get(
            dtype, 0.0
        ) + operators.attention_flops * attends
        share = flops / whole.flops
        own = operators.scale(share)._replace(
            attention_flops=attends * operators.attention_flops,
            attention_executed=attends * operators.attention_executed,
        )
        parts += [PassPart(dtype, flops, whole.operators and own, share)] if flops > 0 else []
    return parts


def _find_shares(traced: Sequence[DtypeFlops], backward: bool) -> dict[MatmulDtype, float]:
    # A reentrant checkpoint or a custom function hides from the forward pass what is differentiated.
    backward = backward and any(share.backward for share in traced)
    totals: dict[MatmulDtype, float] = defaultdict(float)
    for traced_share in traced:
        totals[traced_share.dtype] += traced_share.backward if backward else traced_share.forward
    return {dtype: flops / sum(totals.values()) for dtype, flops in totals.items() if flops}
