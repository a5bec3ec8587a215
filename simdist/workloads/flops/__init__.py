"""FLOPs of anybody's module, forward and backward, from one counter.

``counter.py`` watches what runs; ``products.py``, ``convolutions.py``, ``attention.py``, ``recurrent.py`` and
``linear_algebra.py`` hold formulas, ``without.py`` what has no matrix work, ``outside.py`` what torch's operations do
not show.
"""

from simdist.workloads.flops.cost import PassCost, again, cost_of, count_flops
from simdist.workloads.flops.counter import FlopCounter, storage_of, tensors_in, unknown_work
from simdist.workloads.flops.grad_readiness import Completions
from simdist.workloads.flops.untraced_ops import as_written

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
