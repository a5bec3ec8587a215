"""The dtypes in which a module's matmuls run, for each segment of its forward pass."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

import torch
from torch import nn

from simdist._src.base.compute_types import DtypeFlops, MatmulDtype, to_matmul_dtype
from simdist._src.models.flops import FlopCounter
from simdist._src.models.flops.autocast import watch_autocast
from simdist._src.models.module_adapter.execution_order import segment_indices
from simdist._src.models.module_adapter.unit_tracker import ROOT, CallPart, UnitTracker
from simdist._src.worker.program.forward_segment import ForwardSegment


def trace_dtypes(
    module: nn.Module, losses: Iterable[Callable[[], object]], segments: Sequence[ForwardSegment], dtype: torch.dtype
) -> tuple[ForwardSegment, ...]:
    """Return ``segments`` with the dtypes of the forward passes ``losses``, whose parameters are in ``dtype``."""
    passes = []
    for loss in losses:
        tracker = UnitTracker(module, list_unit_names(segments))
        with torch.enable_grad(), watch_autocast(), tracker.track(), FlopCounter(tracker.current_part) as counter:
            loss()
        passes.append((counter, tracker.parts))
    return attach_dtypes(segments, passes, dtype)


def list_unit_names(segments: Sequence[ForwardSegment]) -> list[str]:
    """Return the names of the submodules that run as FSDP units."""
    return sorted({segment.unit for segment in segments} - {ROOT})


def attach_dtypes(
    segments: Sequence[ForwardSegment], passes: Iterable[tuple[FlopCounter, Sequence[CallPart]]], dtype: torch.dtype
) -> tuple[ForwardSegment, ...]:
    """Return ``segments`` with the FLOPs by dtype, or with none if all ran in ``dtype``, that of the parameters.

    Args:
        passes: The counter of each forward pass, with the parts of the units' calls that are its owners.
    """
    own = to_matmul_dtype(dtype)
    calls: list[dict[tuple[MatmulDtype, bool], list[DtypeFlops]]] = [defaultdict(list) for _ in segments]
    for counter, parts in passes:
        for part, index in enumerate(segment_indices(parts, len(parts), segments)):
            for call in counter.dtypes[part]:
                calls[index]["" if call.dtype == own else call.dtype, call.is_attention].append(call)
    is_mixed = any(name for by_kind in calls for name, _ in by_kind)

    def add(by_kind: dict[tuple[MatmulDtype, bool], list[DtypeFlops]]) -> tuple[DtypeFlops, ...]:
        return tuple(
            DtypeFlops(*kind, sum(call.forward for call in alike), sum(call.backward for call in alike))
            for kind, alike in by_kind.items()
        )

    return tuple(
        x._replace(dtypes=add(by_kind) if is_mixed else ()) for x, by_kind in zip(segments, calls, strict=True)
    )
