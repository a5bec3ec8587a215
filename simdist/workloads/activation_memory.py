"""How much memory a piece of a model needs while it runs forward and back: live tensors, followed on the meta device.

What is followed are storages: each is there from the operation that makes it until nobody holds it any more, as PyTorch
frees memory. Kernels' own workspace and the allocator's rounding are not seen.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import CheckpointPolicy, checkpoint, create_selective_checkpoint_contexts

from simdist.compute_types import Checkpointing
from simdist.workloads.flops import storage_of, tensors_in
from simdist.workloads.meta_kernels import FusedKernels
from simdist.workloads.workload import Footprint

T = TypeVar("T")


def on_gpu(function: Callable[..., T]) -> Callable[..., T]:
    """Return a function that keeps what it would with a GPU's kernels."""

    def run(*args: Any, **kwargs: Any) -> T:
        # here, not around all: what is checkpointed comes here once more, in the backward pass
        with FusedKernels():
            return function(*args, **kwargs)

    return run


def checkpointed(function: Callable[..., T], checkpointing: Checkpointing) -> Callable[..., T]:
    """Return a function that keeps no more for its backward pass than is said."""
    if checkpointing == "none":
        return function
    how: dict[str, Any] = {"use_reentrant": False, "preserve_rng_state": False}
    if checkpointing == "selective":
        how["context_fn"] = lambda: create_selective_checkpoint_contexts(_Selecting())
    return partial(checkpoint, function, **how)


class _Selecting:
    """Keep what attention returns, and every other matrix product of a call: torchtitan's choice of operations."""

    def __init__(self) -> None:
        self._products = {False: 0, True: 0}

    def __call__(self, context: Any, operation: Any, *args: Any, **kwargs: Any) -> CheckpointPolicy:
        name = operation.overloadpacket.__name__
        keeps = name.startswith("_scaled_dot_product")
        if name in ("mm", "addmm"):
            keeps = self._products[context.is_recompute] % 2 == 0
            self._products[context.is_recompute] += 1
        return CheckpointPolicy.MUST_SAVE if keeps else CheckpointPolicy.PREFER_RECOMPUTE


class Live(TorchDispatchMode):
    """Adds up the storages that are there.

    Args:
        exempt: tensors that are somebody else's.

    Attributes:
        now: bytes that are there.
        peak: the most that there were since the last :meth:`restart`.
    """

    def __init__(self, exempt: Iterable[Tensor] = ()) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # torch leaves it without types
        self.now = 0
        self.peak = 0
        self._seen = {storage_of(x) for x in exempt}

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # see FlopCounter

    def restart(self) -> None:
        """Look for a new peak from here on."""
        self.peak = self.now

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        out = func(*args, **(kwargs or {}))
        for x in tensors_in(out):
            self.follow(x)
        return out

    def follow(self, x: Tensor) -> None:
        """Count a tensor's storage from here on until it is freed."""
        number = storage_of(x)
        if number in self._seen:
            return
        storage = x.untyped_storage()
        size = storage.nbytes()
        self._seen.add(number)
        self.now += size
        self.peak = max(self.peak, self.now)
        weakref.finalize(storage, self._freed, number, size)

    def _freed(self, number: int, size: int) -> None:
        self._seen.discard(number)
        self.now -= size


def footprint_of(
    function: Callable[[dict[str, Tensor], Tensor], Tensor],
    shapes: Mapping[str, tuple[int, ...]],
    x: Tensor,
    dtype: torch.dtype,
    constants: Iterable[Tensor] = (),
    checkpointing: Checkpointing = "none",
) -> Footprint:
    """Return the footprint of ``function(params, x)``, run on the meta device.

    Args:
        shapes: of the parameters, which are of ``dtype``.
        x: the input; its gradient is wanted where it requires one.
        constants: tensors that ``function`` uses besides, and that exist once for the whole model.
        checkpointing: what is kept for the backward pass, and what is computed once more there.
    """
    params = {
        name: torch.empty(shape, dtype=dtype, device=x.device, requires_grad=True) for name, shape in shapes.items()
    }
    with Live([*params.values(), x, *constants]) as live:
        y = checkpointed(on_gpu(function), checkpointing)(params, x)
        forward, kept = live.peak, live.now
        end = ended(y)
        # whoever needs the output has saved it
        del y
        live.restart()
        wanted = [*params.values(), *([x] if x.requires_grad else [])]
        found = torch.autograd.grad(end, wanted, allow_unused=True)
    grads = sum(grad.nbytes for grad in found[: len(params)] if grad is not None)
    return Footprint(forward, kept, 0.0, max(0, live.peak - kept), grads)


def ended(y: Tensor) -> Tensor:
    """Return a scalar that needs a tensor, and whose backward pass hands it a gradient."""
    found: Tensor = _End.apply(y)  # type: ignore[no-untyped-call]  # torch leaves it without types
    return found


class _End(torch.autograd.Function):
    """What comes after a stretch: it hands the gradient of the output back, and holds neither."""

    @staticmethod
    def forward(ctx: Any, y: Tensor) -> Tensor:
        ctx.like = y.shape, y.dtype, y.device
        return y.new_empty(())

    @staticmethod
    def backward(ctx: Any, *_: Tensor) -> Tensor:
        shape, dtype, device = ctx.like
        return torch.empty(shape, dtype=dtype, device=device)
