"""Process-wide torch settings that reproducible results on a GPU require.

A program that uses CUDA before simdist does must export ``CUBLAS_WORKSPACE_CONFIG=:4096:8`` itself. A GPU's results
differ from the CPU's by more than the kernels' rounding: codecs draw from the GPU's generator, ``decoder`` uses fused
attention, and the Gram QR multiplies in float32.
"""

from __future__ import annotations

import os
from contextlib import ExitStack
from typing import Any

import torch

#: Benchmarking selects cuDNN kernels by their timing.
_CUDNN_FLAGS = {"deterministic": True, "benchmark": False}


def initialize_device(device: torch.device) -> None:
    """Initialize ``device`` before user code runs, because CUDA's generators are only seeded once it is initialized."""
    torch.empty(0, device=device)


def require_determinism(required: bool) -> ExitStack:
    """Restrict torch to deterministic kernels if ``required``, and otherwise leave its settings as they are.

    Returns:
        A context manager that restores the previous settings on exit. If it is never exited, the new ones persist.
    """
    restore = ExitStack()
    if not required:
        return restore
    # Not restored: the workspace is sized once, at a process's first matrix product on a GPU.
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    # Unlike use_deterministic_algorithms, this does not import torch's compiler, which takes seconds in every actor.
    restore.callback(torch.set_deterministic_debug_mode, torch.get_deterministic_debug_mode())
    torch.set_deterministic_debug_mode("error")
    for name, value in _CUDNN_FLAGS.items():
        restore.callback(setattr, torch.backends.cudnn, name, getattr(torch.backends.cudnn, name))
        setattr(torch.backends.cudnn, name, value)
    _disable_cudnn_tf32(restore)
    return restore


def _disable_cudnn_tf32(restore: ExitStack) -> None:
    """Keep cuDNN from rounding its inputs to 10 mantissa bits, under torch's older switch and its current one."""
    cudnn: Any = torch.backends.cudnn
    operators = (cudnn.conv, cudnn.rnn)
    for operator in operators:
        restore.callback(setattr, operator, "fp32_precision", operator.fp32_precision)
    try:
        allowed = cudnn.allow_tf32
    except RuntimeError:  # the current switch contradicts the older one's default
        allowed = True
    restore.callback(setattr, cudnn, "allow_tf32", allowed)
    cudnn.allow_tf32 = False
    for operator in operators:  # they would otherwise inherit torch.backends.fp32_precision
        operator.fp32_precision = "ieee"
