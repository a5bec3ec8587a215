"""Triton's and NVRTC's kernels with ``--shapes-only``. Their callers allocate the results, so they can be skipped."""

from __future__ import annotations

import importlib
import inspect
import sys
import traceback
from collections.abc import Callable, Iterable
from functools import cache, partial
from types import FunctionType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from simdist._src.extras.launcher.kernels.importer import StandInFinder, is_installed
from simdist._src.extras.launcher.shapes.dispatch import ShapeMode

_MATMULS = frozenset({"dot", "dot_scaled"})


def skip_compiled_kernels(mode: ShapeMode, finder: StandInFinder) -> None:
    """Replace the launch of kernels. If Triton is not installed, provide enough of it to define them."""

    def launch(kernel: Any, /, *args: Any, **kwargs: Any) -> None:
        function = _unwrap(kernel)
        mode.skip_kernel(function.__name__, _list_operands((*args, *kwargs.values())), _multiplies(function))

    def compile_kernel(kernel_source: str, kernel_name: str, *args: Any, **kwargs: Any) -> Callable[..., None]:
        def run(grid: Any = None, block: Any = None, args: Any = (), shared_mem: int = 0, stream: Any = None) -> None:
            mode.skip_kernel(kernel_name, _list_operands(args), "mma." in kernel_source or "mma_" in kernel_source)

        vars(run)["set_shared_memory_config"] = lambda size: None
        return run

    def replace_launch(kind: Any) -> None:
        kind.__getitem__ = lambda kernel, grid: partial(launch, kernel)

    vars(torch.cuda)["_compile_kernel"] = compile_kernel
    vars(torch.library)["wrap_triton"] = lambda kernel: kernel
    if "triton" in sys.modules or is_installed("triton"):
        replace_launch(importlib.import_module("triton.runtime.jit").KernelInterface)
    else:
        replace_launch(_Kernel)
        _provide_triton(finder)


def _list_operands(arguments: Iterable[Any]) -> list[Tensor]:
    """Return the distinct tensors among a kernel's arguments, including those of tensor descriptors."""
    values = (getattr(x, "base", x) for x in arguments)
    return list({id(x): getattr(x, "_local_tensor", x) for x in values if isinstance(x, Tensor)}.values())


def _unwrap(kernel: Any) -> Any:
    """Return the Python function within ``jit``, ``autotune`` and ``heuristics``."""
    while inspect.getattr_static(kernel, "fn", None) is not None:
        kernel = kernel.fn
    return kernel


@cache
def _multiplies(kernel: FunctionType) -> bool:
    """Return whether a kernel, or one that it calls, has a matmul."""
    functions = [kernel]
    for function in functions:
        called = (_unwrap(function.__globals__.get(name)) for name in function.__code__.co_names)
        functions.extend(x for x in called if isinstance(x, FunctionType) and x not in functions)
    return any(_MATMULS.intersection(function.__code__.co_names) for function in functions)


class _Kernel:
    """The result of ``triton.jit``."""

    def __init__(self, fn: FunctionType) -> None:
        self.fn = fn


def _provide_triton(finder: StandInFinder) -> None:
    def describe_tensor(base: Tensor, *args: Any, **kwargs: Any) -> SimpleNamespace:
        return SimpleNamespace(base=base)

    def configure(kwargs: Any, num_warps: int = 4, num_stages: int = 3, **options: Any) -> SimpleNamespace:
        return SimpleNamespace(kwargs=kwargs, num_warps=num_warps, num_stages=num_stages, **options)

    vars(describe_tensor)["from_tensor"] = describe_tensor
    language = ("language", "language.extra", "language.extra.libdevice", "language.math")
    finder.contents |= {
        "triton": {
            "__version__": "3.0.0+simdist",
            "jit": lambda fn=None, **options: _Kernel if fn is None else _Kernel(fn),
            **dict.fromkeys(("autotune", "heuristics"), lambda *args, **kwargs: _Kernel),
            "Config": configure,
            "cdiv": lambda x, y: (x + y - 1) // y,
            "next_power_of_2": lambda n: 1 << (n - 1).bit_length(),
        },
        **{f"triton.{name}": {"__getattr__": _make_symbol} for name in language},
        "triton.tools": {},
        "triton.tools.tensor_descriptor": {"TensorDescriptor": describe_tensor},
    }
    finder.patches["triton"] = lambda module: importlib.import_module("triton.language")
    finder.conditions["triton"] = _prepare_import


@cache
def _make_symbol(name: str) -> type:
    """Return a name of Triton's language. Outside of kernels, it is a type or wraps a constant."""
    if name.startswith("__"):
        raise AttributeError(name)
    return type(name, (), {"__new__": lambda cls, value: value})


@cache
def can_import_triton(module: str) -> bool:
    """Return whether a module gets Triton or its stand-in. Installed libraries need more of it than the latter has."""
    package = module.partition(".")[0]
    return is_installed("triton") or not (package == "torch" or is_installed(package))


def _prepare_import() -> bool:
    """Return whether the code that is importing Triton gets the stand-in."""
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(sys._getframe()))
    importer = next(name for name in modules if not name.startswith(("simdist.", "importlib", "_frozen_importlib")))
    if not can_import_triton(importer):
        return False
    importlib.import_module("torch._inductor.runtime.triton_compat")  # it must find that there is no Triton
    return True
