"""Measurement of a library's model on a copy that has only shapes, so that it costs no arithmetic and no memory."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import _get_current_dispatch_mode_stack
from torch.utils._pytree import tree_map_only

from simdist._src.models.module_adapter.fsdp_units import MeasuredUnits, measure_units
from simdist._src.models.module_adapter.input_casts import cast_meta_module
from simdist._src.models.module_adapter.matmul_dtypes import list_unit_names, trace_dtypes
from simdist._src.models.module_adapter.meta_support import support_meta_device
from simdist._src.models.workload import ParamSpec
from simdist._src.worker.program.forward_segment import ForwardSegment
from simdist._src.worker.program.meta_shape_cache import MetaShapeMode


class ShapeCopy(NamedTuple):
    """A model on the meta device that stands in for one that contains no user code.

    Attributes:
        static: Whether batches of equal shapes always run the same operators: the model reads no values, and does not
            choose its layers at random.
    """

    module: nn.Module
    static: bool

    def measure_units(
        self,
        losses: Sequence[Callable[[Callable[..., Any]], Tensor]],
        specs: Sequence[ParamSpec],
        names: Sequence[str],
        measure_original: Callable[[], MeasuredUnits],
    ) -> MeasuredUnits:
        """Count the FLOPs of the copy, as :func:`~.fsdp_units.measure_units` does.

        Args:
            losses: Functions that each return the loss of one batch, given a function that calls the model.
            measure_original: Counts on the model itself, in case its loss or backward pass needs values.
        """
        params = dict(self.module.named_parameters())
        try:
            with trace_shapes():
                return measure_units(self.module, [partial(loss, self._call) for loss in losses], params, specs, names)
        except Exception as error:  # a model that reads tensor values may raise anything
            note = describe_failure(error)
        measured = measure_original()
        return measured._replace(notes=(*measured.notes, note))

    def trace_dtypes(
        self, loss: Callable[[Callable[..., Any]], Tensor], segments: Sequence[ForwardSegment], dtype: torch.dtype
    ) -> tuple[ForwardSegment, ...]:
        """Trace the copy with parameters in ``dtype``, as :func:`~.matmul_dtypes.trace_dtypes` does."""
        with trace_shapes(), cast_meta_module(self.module, list_unit_names(segments), dtype):
            return trace_dtypes(self.module, [partial(loss, self._call)], segments, dtype)

    def _call(self, *args: Any, **kwargs: Any) -> Any:
        """Call the module with the shapes of the arguments."""
        args, kwargs = tree_map_only(Tensor, lambda x: x.to("meta"), (args, kwargs))
        return self.module(*args, **kwargs)


@contextmanager
def trace_shapes() -> Iterator[None]:
    """Provide the meta kernels and the cache for forward and backward passes on the meta device."""
    cached = any(isinstance(mode, MetaShapeMode) for mode in _get_current_dispatch_mode_stack())
    with nullcontext() if cached else MetaShapeMode(), support_meta_device(torch.device("meta")):
        yield


def copy_to_meta(model: nn.Module) -> nn.Module:
    """Return a copy of a model whose tensors are on the meta device, without copying their values."""
    tensors = [*model.buffers(), *(x for layer in model.modules() for x in vars(layer).values())]
    copies: dict[int, Any] = {id(x): x.detach().to("meta") for x in tensors if isinstance(x, Tensor)}
    copies |= {id(x): nn.Parameter(x.detach().to("meta"), x.requires_grad) for x in model.parameters()}
    return copy.deepcopy(model, copies)


def describe_failure(error: Exception) -> str:
    """Return the note for a model that raised ``error`` on the meta device."""
    reason = str(error).strip().partition("\n")[0] or type(error).__name__
    return (
        f"workload.model: cannot be traced on shapes alone ({reason}), so compute time follows the FLOPs of its "
        "reference code, which may include masked keys and idle experts"
    )
