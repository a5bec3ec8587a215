"""Attribution of a collective to a purpose and a place in the script, from the Python call stack."""

from __future__ import annotations

import os
import re
import sys
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import torch

_LIBRARIES = tuple(f"{folder}{os.sep}" for folder in (Path(torch.__file__).parent, Path(__file__).parents[4]))
_DEEPSPEED = re.compile(r"/deepspeed/(runtime|comm|utils|__init__)\b")

#: The purpose of the calls under a function whose file and name contain these parts. Earlier rows take precedence.
#: Only the first applies within an optimizer step.
_PURPOSES = (
    ("simdist/_src/extras/real_jobs/", "average_gradients", "grad_reduce"),
    ("distributed/checkpoint/", "", "checkpoint"),
    ("/fsdp/", "state_dict", "checkpoint"),
    ("/fsdp/_exec_order", "", "fsdp_sync"),
    ("/fsdp/", "unshard", "param_gather"),
    ("/fsdp/", "post_backward", "grad_reduce"),
    ("nn/utils/clip_grad", "", "grad_clip"),
    ("/fsdp/", "clip_grad", "grad_clip"),
    ("/fsdp/sharded_grad_scaler", "", "optimizer"),
    ("/fsdp/_init_utils", "", "fsdp_sync"),
    ("deepspeed/runtime/engine", "save_", "checkpoint"),
    ("deepspeed/runtime/engine", "load_checkpoint", "checkpoint"),
    ("deepspeed/runtime/engine", "__init__", "ddp_sync"),
    ("deepspeed/runtime/zero/partition_parameters", "_post_init", "ddp_sync"),
    ("deepspeed/runtime/pipe/p2p", "", "activations"),
    ("deepspeed/runtime/zero/utils", "assert_", "fsdp_sync"),
    ("deepspeed/runtime/", "all_gather", "param_gather"),
    ("deepspeed/runtime/", "allgather", "param_gather"),
    ("deepspeed/runtime/", "norm", "grad_clip"),
    ("deepspeed/runtime/", "_take_model_step", "optimizer"),
    ("deepspeed/runtime/", "reduce", "grad_reduce"),
    ("distributed/distributed_c10d", "object", "objects"),
    ("distributed/pipelining/", "_batch_p2p", "activations"),
    ("distributed/tensor/", "", "redistribute"),
    ("nn/parallel/distributed", "", "ddp_sync"),
    ("distributed/utils", "", "ddp_sync"),
)


class CallSite(NamedTuple):
    """Where a call comes from.

    Attributes:
        purpose, tensor: The ledger's columns. The tensor is an FSDP unit or, as that is all that is known, the line.
        line: The innermost line outside of torch, DeepSpeed and simdist, as ``train.py:12``.
    """

    purpose: str
    tensor: str
    line: str


def find_call_site(phase: str) -> CallSite:
    """Describe the current call. ``phase`` is ``forward``, ``backward`` or ``optimizer``."""
    frame = sys._getframe(1)
    line = ""
    unit = None
    best = len(_PURPOSES)
    while frame.f_back is not None:
        code = frame.f_code
        row, is_library = _classify(code.co_filename, code.co_name)
        best = min(best, row)
        if unit is None and code.co_name in ("unshard", "post_backward") and is_library:
            unit = getattr(frame.f_locals.get("self"), "_module_fqn", None) or "root"
        if not (line or is_library):
            line = _name_line(code.co_filename, frame.f_lineno)
        frame = frame.f_back
    if phase == "optimizer" and best > 0:
        return CallSite("optimizer", line, line)
    default = "grad_reduce" if phase == "backward" else "script"
    return CallSite(_PURPOSES[best][2] if best < len(_PURPOSES) else default, unit or line, line)


def find_script_line() -> str:
    """Return the ``line`` of :func:`find_call_site`, or "" within one of autograd's own gradient formulas."""
    frame = sys._getframe(1)
    while frame.f_back is not None and _classify(frame.f_code.co_filename, frame.f_code.co_name)[1]:
        if frame.f_code.co_name == "_engine_run_backward":
            return ""
        frame = frame.f_back
    return _name_line(frame.f_code.co_filename, frame.f_lineno)


@lru_cache(maxsize=4096)
def _name_line(file: str, number: int) -> str:
    return f"{os.path.basename(file)}:{number}"


@lru_cache(maxsize=4096)
def _classify(file: str, function: str) -> tuple[int, bool]:
    """Return the first matching row of the table, or its length, and whether the code is a library's."""
    is_wrapper = file.endswith(("contextlib.py", "typing_extensions.py", "/warnings.py"))
    if not (is_wrapper or file.startswith(_LIBRARIES) or _DEEPSPEED.search(file)):
        return len(_PURPOSES), False
    rows = (row for row, (path, name, _) in enumerate(_PURPOSES) if path in file and name in function)
    return next(rows, len(_PURPOSES)), True
