"""Attribution of the work that may be a fallback of the script, or that is only estimated, to the script's lines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from simdist._src.base.compute_types import MatmulDtype, PassOperators
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.extras.launcher.protocol import Caveat, CaveatKind
from simdist._src.extras.launcher.rank.call_sites import find_script_line


class CountedCall(NamedTuple):
    """A call of an operator with FLOPs, in the dtype in which a GPU would run it."""

    factorizes: bool
    format: MatmulDtype
    flops: float
    operators: PassOperators
    #: Whether it is a convolution or a recurrent layer, to which no constant was fitted.
    is_unfitted: bool


#: A line of the script, and a call that it makes.
_Product = tuple[str, CountedCall]


class CaveatTracker:
    """Collects a step's work of each :data:`CaveatKind`.

    Unfused attention is recognized by a softmax over the result of a batched matmul. From then on, any tensor of that
    shape is taken to hold scores or their gradient.
    """

    def __init__(self) -> None:
        self._products = Counter[tuple[CaveatKind, _Product]]()
        self._bytes = Counter[tuple[CaveatKind, str]]()
        #: The latest operator, if it may be the first to compute scores of its shape: that shape, and the call.
        self._candidate: tuple[tuple[int, ...] | None, _Product] | None = None
        self._scores: set[tuple[int, ...]] = set()

    def add_product(self, call: CountedCall, batched: Sequence[Tensor]) -> None:
        """Take in an operator with FLOPs. ``batched`` has the operands and then the result of a batched matmul."""
        self._candidate = None
        if not (batched or call.format == "float32" or call.is_unfitted):
            return
        product = (find_script_line(), call)
        if call.is_unfitted:
            self._products["unfitted", product] += 1
        if batched and any(map(self.holds_scores, batched)):
            self._products["unfused_attention", product] += 1
            return
        if batched:
            self._candidate = _describe_matrices(batched[-1]), product
        if call.format == "float32":
            self._products["float32", product] += 1

    def add_softmax(self, x: Tensor) -> None:
        """Take in the input of a softmax."""
        if self._candidate is None:
            return
        shape, product = self._candidate
        if shape is not None and shape == _describe_matrices(x):
            self._scores.add(shape)
            self._candidate = None
            _, call = product
            self._products["float32", product] -= call.format == "float32"
            self._products["unfused_attention", product] += 1

    def add_skipped(self, kind: CaveatKind, memory_bytes: int) -> None:
        """Take in a kernel that did not run, or that runs on the host."""
        self._bytes[kind, find_script_line()] += memory_bytes

    def add_score_traffic(self, memory_bytes: int) -> None:
        """Take in the traffic of operators without FLOPs on the scores of unfused attention."""
        if memory_bytes:
            self._bytes["unfused_attention", ""] += memory_bytes

    def holds_scores(self, x: Tensor) -> bool:
        """Return whether ``x`` has the shape of unfused attention's scores."""
        return bool(self._scores) and _describe_matrices(x) in self._scores

    def describe(self) -> tuple[Caveat, ...]:
        """Return the work since the last call of :meth:`clear`."""
        caveats = [
            Caveat(kind, line, ComputeOp(0.0, size, work="elementwise")) for (kind, line), size in self._bytes.items()
        ]
        for (kind, (line, call)), count in (+self._products).items():
            # A faster kernel would take as long to launch.
            operators = call.operators.scale(count)._replace(calls=0.0, compiled_calls=0.0, eager_calls=0.0)
            caveats.append(Caveat(kind, line, ComputeOp(count * call.flops, format=call.format, operators=operators)))
        return tuple(caveats)

    def clear(self) -> None:
        """Begin a new step."""
        self._products.clear()
        self._bytes.clear()


def _describe_matrices(x: Tensor) -> tuple[int, ...] | None:
    """Return what a batch of matrices keeps when it is transposed or its leading dims are merged."""
    return None if x.is_nested or x.ndim < 3 else (x.numel(), *sorted(x.shape[-2:]))
