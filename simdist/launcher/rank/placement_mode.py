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


class PlacementMode(TorchDispatchMode):
    """Runs each operator unchanged, and marks its results."""

    supports_higher_order_operators = True

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # torch leaves it without types

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # the compiler is disabled, and its guard would slow down every operator

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        out = func(*args, **kwargs)
        mark_results(func, args, kwargs, out)
        return out


def follow_operators(device: CudaDevice, shapes_only: bool) -> None:
    """Run the mode in each thread that names CUDA, and in those that start afterward.

    Args:
        shapes_only: Whether the calling thread runs the mode for placeholders, which marks results itself.
    """
    state = threading.local()
    state.is_followed = shapes_only
    thread: Any = threading.Thread
    run_thread = thread._bootstrap_inner

    def follow_thread() -> None:
        if not getattr(state, "is_followed", False):
            state.is_followed = True
            _insert_lowest(PlacementMode())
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

    device.on_use.append(follow_thread)
    thread._bootstrap_inner = run_followed


def _insert_lowest(mode: TorchDispatchMode) -> None:
    """Put ``mode`` below the script's own modes, each of which removes the topmost one when its block ends."""
    others = [_pop_mode() for _ in range(torch._C._len_torch_dispatch_stack())]
    for each in (mode, *reversed(others)):
        _push_mode(each)
