"""The dispatch mode that counts the traffic of a script's operators, and gives their results a place."""

from __future__ import annotations

import threading
from functools import partial
from typing import Any

import torch
from torch._ops import OpOverload
from torch.utils._python_dispatch import TorchDispatchMode, _pop_mode, _push_mode
from torch.utils.data import dataloader

from simdist._src.extras.launcher.placement import mark_results
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.cuda_device import CudaDevice
from simdist._src.extras.launcher.rank.operator_bytes import list_tensors
from simdist._src.extras.launcher.rank.operator_counter import count_traffic, hide_traffic
from simdist._src.extras.launcher.shapes.memory import MemoryMeter, watch_resizing
from simdist._src.extras.launcher.shapes.operator_classes import CPU_KEYS, classify
from simdist._src.worker.program.meta_shape_cache import EagerDispatchMode

#: The methods in which a data loader runs its sampler, dataset and collation.
LOADER_METHODS = ((dataloader.DataLoader, "__iter__"), (dataloader._BaseDataLoaderIter, "__next__"))

_FAKE = torch._C._TorchDispatchModeKey.FAKE
_COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd


class PlacementMode(EagerDispatchMode):
    """Runs each operator unchanged. In a CUDA script it marks the results, and ``memory`` counts those on the GPU."""

    supports_higher_order_operators = True

    def __init__(self, context: RankContext, memory: MemoryMeter | None = None) -> None:
        super().__init__()
        self._context = context
        self._memory = memory

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if types and any(hasattr(kind, "__tensor_flatten__") for kind in types):
            return NotImplemented  # the subclass first reduces the call to its local tensors
        kind = classify(func) if isinstance(func, OpOverload) else None
        is_counted = kind not in (None, "view") and torch._C._get_dispatch_mode(_FAKE) is None
        if is_counted and kind in ("wrapper", "composite") and _are_dense(args):
            with self:
                run = partial(func.redispatch, CPU_KEYS) if kind == "wrapper" else partial(func._op_dk, _COMPOSITE)
                out = run(*args, **kwargs)
        else:
            out = func(*args, **kwargs)
        if has_places := self._context.uses_cuda:
            mark_results(func, args, kwargs, out)
            if self._memory is not None:
                self._memory.count_on_gpu((args, out))
        if is_counted:
            count_traffic(func, args, kwargs, out, has_places)
        return out


def _are_dense(args: Any) -> bool:
    """Return whether all tensors are plain ones on the CPU. Others may have kernels of their own."""
    return all(x.layout is torch.strided and not (x.is_nested or x.is_meta) for x in list_tensors(args))


def follow_operators(context: RankContext, device: CudaDevice, memory: MemoryMeter) -> None:
    """Run the mode in the calling thread, in each thread that names CUDA, and in those that start afterward.

    With ``shapes_only``, the mode for placeholders takes its place in the calling thread. A script whose time is
    measured gets it only when it names CUDA.

    Args:
        memory: Counts the tensors of the main thread. Those of others would not be reproducible.
    """
    shapes_only = context.spec.shapes_only
    state = threading.local()
    state.is_followed = shapes_only
    thread: Any = threading.Thread
    run_thread = thread._bootstrap_inner

    def follow_thread() -> None:
        if not getattr(state, "is_followed", False):
            state.is_followed = True
            is_main = threading.current_thread() is threading.main_thread()
            _insert_lowest(PlacementMode(context, memory if is_main else None))
        elif torch._C._len_torch_dispatch_stack():
            # If the mode started within inference_mode, leaving that block has switched it off.
            torch._C._dispatch_tls_set_dispatch_key_included(torch._C.DispatchKey.Python, True)

    def run_followed(self: threading.Thread) -> None:
        if device.used:
            follow_thread()
        try:
            run_thread(self)
        finally:
            # Otherwise the thread would need the GIL to free the mode, when the interpreter may have ended.
            while torch._C._len_torch_dispatch_stack():
                _pop_mode()

    if not shapes_only:
        device.on_first_use.append(watch_resizing)
    device.on_use.append(follow_thread)
    thread._bootstrap_inner = run_followed
    if context.spec.flops_per_second is None:
        follow_thread()
    for owner, name in LOADER_METHODS:  # data are prepared on the host, usually by other processes
        setattr(owner, name, hide_traffic()(getattr(owner, name)))


def _insert_lowest(mode: TorchDispatchMode) -> None:
    """Put ``mode`` below the script's own modes, each of which removes the topmost one when its block ends."""
    others = [_pop_mode() for _ in range(torch._C._len_torch_dispatch_stack())]
    for each in (mode, *reversed(others)):
        _push_mode(each)
