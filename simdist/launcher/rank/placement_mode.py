"""The dispatch mode that gives the results of a CUDA script's operators their places.

It starts when the script first names CUDA, so that a script for CPUs does not pay for it.
"""

from __future__ import annotations

import threading
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode, _pop_mode, _push_mode

from simdist.launcher.placement import mark_results
from simdist.launcher.rank.cuda_device import CudaDevice
from simdist.launcher.shapes.memory import MemoryMeter, watch_resizing


class PlacementMode(TorchDispatchMode):
    """Runs each operator unchanged, and marks its results. ``memory`` counts those on the GPU."""

    supports_higher_order_operators = True

    def __init__(self, memory: MemoryMeter | None = None) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # torch leaves it without types
        self._memory = memory

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # the compiler is disabled, and its guard would slow down every operator

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        out = func(*args, **kwargs)
        mark_results(func, args, kwargs, out)
        if self._memory is not None:
            self._memory.count_on_gpu((args, out))
        return out


def follow_operators(device: CudaDevice, memory: MemoryMeter, shapes_only: bool) -> None:
    """Run the mode in each thread that names CUDA, and in those that start afterward.

    Args:
        memory: Counts the tensors of the main thread. Those of others would not be reproducible.
        shapes_only: Whether the calling thread runs the mode for placeholders, which marks results itself.
    """
    state = threading.local()
    state.is_followed = shapes_only
    thread: Any = threading.Thread
    run_thread = thread._bootstrap_inner

    def follow_thread() -> None:
        if not getattr(state, "is_followed", False):
            state.is_followed = True
            _insert_lowest(PlacementMode(memory if threading.current_thread() is threading.main_thread() else None))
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


def _insert_lowest(mode: TorchDispatchMode) -> None:
    """Put ``mode`` below the script's own modes, each of which removes the topmost one when its block ends."""
    others = [_pop_mode() for _ in range(torch._C._len_torch_dispatch_stack())]
    for each in (mode, *reversed(others)):
        _push_mode(each)
