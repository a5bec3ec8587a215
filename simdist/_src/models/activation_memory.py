"""Activation memory of a forward and backward pass, measured on the meta device.

A storage counts from the operation that allocates it until its last reference is dropped, which is when PyTorch frees
it. Kernel workspaces and allocator rounding are not included.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils.checkpoint import CheckpointPolicy, checkpoint, create_selective_checkpoint_contexts

from simdist._src.base.compute_types import Checkpointing
from simdist._src.models.flops import storage_of, tensors_in
from simdist._src.models.fused_kernel_memory import FusedKernels
from simdist._src.models.workload import Footprint
from simdist._src.worker.program.meta_shape_cache import EagerDispatchMode


def with_fused_kernels[T](function: Callable[..., T]) -> Callable[..., T]:
    """Wrap ``function`` so that it saves the same tensors for backward as fused GPU kernels do."""

    def run(*args: Any, **kwargs: Any) -> T:
        # Enter the mode on every call, because activation checkpointing calls this again in the backward pass.
        with FusedKernels():
            return function(*args, **kwargs)

    return run


def with_checkpointing[T](function: Callable[..., T], checkpointing: Checkpointing) -> Callable[..., T]:
    """Wrap ``function`` in activation checkpointing of the given mode."""
    if checkpointing == "none":
        return function
    options: dict[str, Any] = {"use_reentrant": False, "preserve_rng_state": False}
    if checkpointing == "selective":
        options["context_fn"] = lambda: create_selective_checkpoint_contexts(_SelectivePolicy())
    return partial(checkpoint, function, **options)


class _SelectivePolicy:
    """Selective checkpointing policy of torchtitan: save the outputs of attention and of every second matmul."""

    def __init__(self) -> None:
        self._matmul_counts = {False: 0, True: 0}

    def __call__(self, context: Any, operation: Any, *args: Any, **kwargs: Any) -> CheckpointPolicy:
        name = operation.overloadpacket.__name__
        save = name.startswith("_scaled_dot_product")
        if name in ("mm", "addmm"):
            save = self._matmul_counts[context.is_recompute] % 2 == 0
            self._matmul_counts[context.is_recompute] += 1
        return CheckpointPolicy.MUST_SAVE if save else CheckpointPolicy.PREFER_RECOMPUTE


class LiveMemoryTracker(EagerDispatchMode):
    """Dispatch mode that tracks the total size of live tensor storages.

    Args:
        exempt: Tensors whose storages are not counted.

    Attributes:
        live_bytes: Bytes currently allocated.
        peak: Maximum of ``live_bytes`` since the last :meth:`reset_peak`.
    """

    def __init__(self, exempt: Iterable[Tensor] = ()) -> None:
        super().__init__()
        self.live_bytes = 0
        self.peak = 0
        self._seen = {storage_of(x) for x in exempt}

    def reset_peak(self) -> None:
        """Reset the peak to the currently allocated bytes."""
        self.peak = self.live_bytes

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        out = func(*args, **(kwargs or {}))
        for x in tensors_in(out):
            self.track(x)
        return out

    def track(self, x: Tensor) -> None:
        """Count the storage of ``x`` until the storage is freed."""
        storage_id = storage_of(x)
        if storage_id in self._seen:
            return
        storage = x.untyped_storage()
        size = storage.nbytes()
        self._seen.add(storage_id)
        self.live_bytes += size
        self.peak = max(self.peak, self.live_bytes)
        weakref.finalize(storage, self._on_free, storage_id, size)

    def _on_free(self, storage_id: int, size: int) -> None:
        self._seen.discard(storage_id)
        self.live_bytes -= size


def measure_footprint(
    function: Callable[[dict[str, Tensor], Tensor], Tensor],
    shapes: Mapping[str, tuple[int, ...]],
    x: Tensor,
    dtype: torch.dtype,
    constants: Iterable[Tensor] = (),
    checkpointing: Checkpointing = "none",
) -> Footprint:
    """Measure the activation memory of a forward and backward pass of ``function(params, x)`` on the meta device.

    Args:
        shapes: Parameter shapes by name.
        x: The input. Its gradient is computed if it requires grad.
        dtype: The dtype of the parameters.
        constants: Other tensors that ``function`` uses. They exist once per model and are not counted.
        checkpointing: The activation checkpointing mode.
    """
    params = {
        name: torch.empty(shape, dtype=dtype, device=x.device, requires_grad=True) for name, shape in shapes.items()
    }
    with LiveMemoryTracker([*params.values(), x, *constants]) as live:
        y = with_checkpointing(with_fused_kernels(function), checkpointing)(params, x)
        forward, kept = live.peak, live.live_bytes
        end = dummy_loss(y)
        # Drop the output, so that it stays alive only if autograd saved it.
        del y
        live.reset_peak()
        leaves = [*params.values(), *([x] if x.requires_grad else [])]
        leaf_grads = torch.autograd.grad(end, leaves, allow_unused=True)
    grads = sum(grad.nbytes for grad in leaf_grads[: len(params)] if grad is not None)
    return Footprint(forward, kept, 0.0, max(0, live.peak - kept), grads)


def dummy_loss(y: Tensor) -> Tensor:
    """Return a dummy scalar loss whose backward pass produces a gradient for ``y``."""
    loss: Tensor = _DummyLoss.apply(y)
    return loss


class _DummyLoss(torch.autograd.Function):
    """Stand-in for the rest of the model: allocates the output gradient in backward and saves no tensors."""

    @staticmethod
    def forward(ctx: Any, y: Tensor) -> Tensor:
        ctx.like = y.shape, y.dtype, y.device
        return y.new_empty(())

    @staticmethod
    def backward(ctx: Any, *_: Tensor) -> Tensor:
        shape, dtype, device = ctx.like
        return torch.empty(shape, dtype=dtype, device=device)
