"""Forward and backward FLOP counting for arbitrary modules.

``counter`` intercepts the operations. ``attention``, ``recurrent`` and the modules of
:mod:`simdist._src.worker.counting` hold the formulas. ``zero_flop_ops`` lists the operations counted as free, and
``untraced_ops`` handles work that bypasses the dispatcher. ``stand_ins`` has operators that declare the FLOPs of a
fused kernel. ``operator_kinds`` describes a call for the model of GPU time.
"""

from simdist._src.models.flops.cost import PassCost, again, cost_of, count_flops
from simdist._src.models.flops.counter import FlopCounter, storage_of, tensors_in, unknown_work
from simdist._src.models.flops.grad_readiness import Completions
from simdist._src.models.flops.untraced_ops import as_written

__all__ = [
    "Completions",
    "FlopCounter",
    "PassCost",
    "again",
    "as_written",
    "cost_of",
    "count_flops",
    "storage_of",
    "tensors_in",
    "unknown_work",
]
