"""The replacements in torch with which a rank runs on placeholders; see :mod:`simdist._src.extras.launcher.shapes`."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils._python_dispatch import _disable_current_modes

from simdist._src.extras.launcher.kernels.flex import build_masks_in_strips
from simdist._src.extras.launcher.kernels.fused_layers import fuse_operators
from simdist._src.extras.launcher.kernels.importer import StandInFinder
from simdist._src.extras.launcher.kernels.triton_kernels import skip_compiled_kernels
from simdist._src.extras.launcher.protocol import ShapeReport
from simdist._src.extras.launcher.rank.compiled_regions import CompiledRegions
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.cuda_patches import BuiltinProxy, choose_by_caller, rewrite_arguments
from simdist._src.extras.launcher.rank.placement_mode import LOADER_METHODS, PlacementMode
from simdist._src.extras.launcher.rank.shape_checkpoints import replace_checkpoints
from simdist._src.extras.launcher.shapes.dispatch import ShapeMode
from simdist._src.extras.launcher.shapes.memory import MemoryMeter, watch_resizing
from simdist._src.extras.launcher.shapes.placeholders import get_value, is_large, is_weight
from simdist._src.models.fused_kernel_memory import FusedKernels


def install_shape_hooks(
    context: RankContext, memory: MemoryMeter, regions: CompiledRegions, finder: StandInFinder
) -> Callable[[], ShapeReport]:
    """Run the calling thread on placeholders from now on, and return the function that reports on it."""
    mode = ShapeMode(context, memory, regions)
    watch_resizing()
    _watch_reads(mode)
    replace_checkpoints(context)
    register_optimizer_step_post_hook(mode.check_gradients)
    _keep_loaders_real(context)
    _fuse_rms_norm()
    build_masks_in_strips()
    skip_compiled_kernels(mode, finder)
    _replace_fake_mode()
    rewrite_arguments(torch.nn.init, "_no_grad_trunc_normal_", _drop_bounds)
    mode.__enter__()  # type: ignore[no-untyped-call]  # torch leaves it without types
    return lambda: ShapeReport(memory.peak, (*mode.reads,), (*context.all_groups,), memory.peak_caveats)


def _is_placeholder(x: Tensor) -> bool:
    return type(x) in (Tensor, torch.nn.Parameter) and torch._C._has_storage(x) and get_value(x) is not None


def _watch_reads(mode: ShapeMode) -> None:
    """Replace the methods that read a tensor's memory without an operator."""

    def wrap(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def read(x: Tensor, *args: Any, **kwargs: Any) -> Any:
            if not _is_placeholder(x):
                return original(x, *args, **kwargs)
            value = mode.read(x)
            with torch._C._DisableTorchDispatch():
                filled = torch.full((), value, dtype=x.dtype, device="cpu").expand(x.shape)
                return original(filled if is_large(x) else filled.contiguous(), *args, **kwargs)

        return read

    for name in ("tolist", "numpy", "__repr__"):
        setattr(Tensor, name, wrap(getattr(Tensor, name)))


def _drop_bounds(arguments: dict[str, Any]) -> None:
    """Keep ``trunc_normal_`` from drawing again for ever because a placeholder's value is out of bounds."""
    x = arguments["tensor"]
    if is_weight(x) or is_large(x) or _is_placeholder(getattr(x, "_local_tensor", x)):
        arguments.update(a=-math.inf, b=math.inf)


def _keep_loaders_real(context: RankContext) -> None:
    """Run samplers, datasets and collation on data at any size, also in the workers that a loader forks."""

    @contextmanager
    def run_on_data() -> Iterator[None]:
        with _disable_current_modes(), PlacementMode(context) if context.uses_cuda else nullcontext():
            yield

    for owner, name in LOADER_METHODS:
        setattr(owner, name, run_on_data()(getattr(owner, name)))


def _fuse_rms_norm() -> None:
    """Save what a GPU's kernel saves, instead of float32 copies."""
    normalize = torch.rms_norm
    is_autocast = torch._C._dispatch_has_kernel_for_dispatch_key("aten::rms_norm", torch._C.DispatchKey.AutocastCUDA)

    @fuse_operators
    def run_stand_in(*args: Any, **kwargs: Any) -> Any:
        return FusedKernels().__torch_function__(normalize, (), args, kwargs)

    def normalize_fused(input: Tensor, *args: Any, **kwargs: Any) -> Any:
        if not _is_placeholder(input):  # the stand-in would hide a DTensor's communication
            return normalize(input, *args, **kwargs)
        if is_autocast and torch.is_autocast_enabled("cuda") and input.dtype is not torch.float64:
            input = input.float()
        return run_stand_in(input, *args, **kwargs)

    vars(torch)["rms_norm"] = BuiltinProxy(normalize, normalize_fused)


def _replace_fake_mode() -> None:
    """Give a script that asks for fake tensors placeholders instead, whose FLOPs and memory are counted."""

    def replace(name: str, when_idle: Callable[..., Any]) -> None:
        original = getattr(FakeTensorMode, name)

        def call(mode: Any, *args: Any, **kwargs: Any) -> Any:
            return (when_idle if hasattr(mode, "_simdist_idle") else original)(mode, *args, **kwargs)

        setattr(FakeTensorMode, name, call)

    kind: Any = FakeTensorMode
    construct = kind.__init__

    def construct_idle(mode: Any, **options: Any) -> None:
        construct(mode, **options)
        mode._simdist_idle = True

    kind.__init__ = choose_by_caller(construct_idle, construct)
    replace("__enter__", lambda mode: mode)
    replace("__exit__", lambda mode, *error: None)
    replace("from_tensor", lambda mode, tensor, **options: tensor)
