"""The functions of a script that lead to GPU kernels without a stand-in.

A function does if it imports a package of such kernels, or refers to an object from one, directly or through the
functions that it refers to. References are resolved to objects, so the names of variables and attributes mean nothing.
"""

from __future__ import annotations

import dis
from collections.abc import Iterator
from inspect import CO_OPTIMIZED
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

import torch

from simdist._src.extras.launcher.kernels.triton_kernels import can_import_triton

#: Packages of kernels that need a GPU. With ``--shapes-only``, Triton's are skipped instead.
KERNEL_PACKAGES = frozenset({"triton", "apex", "transformer_engine", "cupy", "cutlass"})


def calls_kernels(frame: FrameType, shapes_only: bool) -> bool:
    """Return whether the function of a frame leads to kernels that cannot run."""
    if not frame.f_code.co_flags & CO_OPTIMIZED:  # a module refers to all that it imports
        return False
    can_skip = shapes_only and can_import_triton(frame.f_globals.get("__name__", ""))
    packages = KERNEL_PACKAGES - {"triton"} if can_skip else KERNEL_PACKAGES
    pending = [(frame.f_code, frame.f_globals)]
    visited = set()
    while pending:
        code, namespace = pending.pop()
        if code in visited:
            continue
        visited.add(code)
        imported = (
            instruction.argval for instruction in dis.get_instructions(code) if instruction.opname == "IMPORT_NAME"
        )
        if any(name.partition(".")[0] in packages for name in imported):
            return True
        for value in _list_references(code, namespace):
            if (package := _find_package(value)) in packages:
                return True
            if isinstance(value, FunctionType) and package != "torch":
                pending.append((value.__code__, value.__globals__))
    return False


def _list_references(code: CodeType, namespace: dict[str, Any]) -> Iterator[object]:
    """Yield the globals that code loads, and the attributes that it loads from modules and classes among those."""
    value: object = None
    for instruction in dis.get_instructions(code):
        if instruction.opname == "LOAD_GLOBAL":
            value = namespace.get(instruction.argval)
        elif instruction.opname in ("LOAD_ATTR", "LOAD_METHOD") and isinstance(value, ModuleType | type):
            value = vars(value).get(instruction.argval)
        elif instruction.opname != "EXTENDED_ARG":
            value = None
        if isinstance(value, type) and issubclass(value, (torch.autograd.Function, torch.nn.Module)):
            forward = vars(value).get("forward")
            yield getattr(forward, "__func__", forward)
        yield value.__func__ if isinstance(value, staticmethod) else value


def _find_package(value: object) -> str:
    if isinstance(value, ModuleType):
        return value.__name__.partition(".")[0]
    return str(value.__module__ if isinstance(value, FunctionType | type) else type(value).__module__).partition(".")[0]
