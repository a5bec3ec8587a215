"""The shim that runs a script for CUDA and NCCL on the CPU.

The script is told that CUDA is available, so that it takes the same branches as on a cluster. Wherever it passes a
CUDA device to torch, torch receives the CPU, and :mod:`simdist._src.extras.launcher.placement` records where the
tensors would live. Torch's own code is told that there is no GPU, and so chooses its portable implementations.
"""

from __future__ import annotations

import re
import sys
import traceback
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from simdist._src.extras.launcher.kernels.flex import fuse_flex_attention
from simdist._src.extras.launcher.rank import streams
from simdist._src.extras.launcher.rank.compiled_regions import CompiledRegions
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.cuda_autocast import extend_autocast
from simdist._src.extras.launcher.rank.cuda_device import CudaDevice, create_device
from simdist._src.extras.launcher.rank.cuda_distributed import redirect_distributed
from simdist._src.extras.launcher.rank.cuda_dtensor import ShardedRandomState, emulate_cuda_meshes
from simdist._src.extras.launcher.rank.cuda_module import replace_cuda_module
from simdist._src.extras.launcher.rank.cuda_moves import redirect_moves
from simdist._src.extras.launcher.rank.cuda_patches import (
    BuiltinProxy,
    choose_by_caller,
    make_class_proxy,
    rewrite_arguments,
)
from simdist._src.extras.launcher.rank.cuda_queries import report_places
from simdist._src.extras.launcher.rank.cuda_storages import redirect_storages
from simdist._src.extras.launcher.rank.cuda_tensors import redirect_factories
from simdist._src.extras.launcher.rank.kernel_callers import KERNEL_PACKAGES
from simdist._src.extras.launcher.rank.operator_counter import open_library
from simdist._src.extras.launcher.rank.placement_mode import follow_operators
from simdist._src.extras.launcher.shapes.memory import MemoryMeter

_NOTE = (
    "the script uses CUDA or NCCL, and ran on the CPU instead: random numbers and rounding differ from a GPU's, and "
    "its own timers do not describe the simulated cluster"
)
_KERNEL_ADVICE = (
    "simdist launch runs on the CPU, where Triton kernels, CUDA extensions and other code that needs a GPU cannot run. "
    "Select the script's plain PyTorch implementation or, if it has a CPU fallback, set launch.cuda_available=false. "
    "A package that the script imports but does not use only has to be installed. --shapes-only skips Triton kernels"
)
#: Messages of missing drivers and toolkits, and of operators that have no CPU kernel or check their tensors' device.
_KERNEL_FAILURE = re.compile(
    r"real CUDA device|triton|CUDA_HOME|nvcc|libcud|NVIDIA driver|with CUDA enabled|from the 'CPU' backend|is_cuda"
    r"|(must be|expected|requires?|only (supports?|works?))\b.*\b(CUDA|GPU)\b",
    re.IGNORECASE,
)


def install_cuda_shim(context: RankContext, notes: list[str], memory: MemoryMeter, regions: CompiledRegions) -> None:
    """Patch torch in this process. If the script turns out to use CUDA, a remark is appended to ``notes``."""
    device = CudaDevice(context)
    sharded = ShardedRandomState()
    device.on_first_use += [lambda: notes.append(_NOTE), lambda: emulate_cuda_meshes(sharded), _replace_device_classes]
    device.on_first_use += [
        lambda: fuse_flex_attention(context, lambda: regions.used),
        extend_autocast,
        provide_mixed_matmuls,
        _rename_checkpointed_attention,
    ]
    device.on_first_use += [lambda: report_places(context, device)]
    replace_cuda_module(context, device, sharded, memory)
    follow_operators(context, device, memory)
    redirect_factories(device)
    redirect_moves(device)
    redirect_storages(device)
    redirect_distributed(device, context.spec.cuda_available)
    _redirect_mixed_precision(device)
    _redirect_streams(device)
    # Scripts divide this machine's cores among the simulated GPUs, which may be more.
    set_threads = torch.set_num_threads
    vars(torch)["set_num_threads"] = BuiltinProxy(set_threads, lambda count: set_threads(count or 1))


def explain_gpu_failure(failure: BaseException) -> str | None:
    """Return advice if the script failed in code that needs a GPU.

    Such code is not rejected when it is imported, because many scripts import it and then use a fallback.
    """
    frames = [frame for frame, _ in traceback.walk_tb(failure.__traceback__)]
    modules = [frame.f_globals.get("__name__") for frame in frames]
    modules += [failure.name] if isinstance(failure, ImportError) else []
    text = f"{failure}\n{traceback.extract_tb(failure.__traceback__)[-1].line}"
    in_kernel = any(str(name).partition(".")[0] in (*KERNEL_PACKAGES, "flash_attn") for name in modules)
    return _KERNEL_ADVICE if in_kernel or _KERNEL_FAILURE.search(text) else None


def provide_mixed_matmuls() -> None:
    """Give the CPU matmuls with ``out_dtype``, for which torch has only CUDA kernels."""
    for name in ("mm", "bmm", "addmm", "baddbmm"):
        packet = getattr(torch.ops.aten, name)
        for op in (packet.dtype, packet.dtype_out):
            if not op.has_kernel_for_dispatch_key(torch._C.DispatchKey.CPU):
                open_library("aten").impl(op, partial(_multiply, getattr(torch, name)), "CPU")


def _multiply(function: Callable[..., Tensor], /, *args: Any, **kwargs: Any) -> Tensor:
    *operands, dtype = args
    with torch.autocast("cpu", enabled=False):
        return function(*(x.to(dtype) for x in operands), **kwargs)


def _redirect_streams(device: CudaDevice) -> None:
    """Give a CUDA script recording streams and events under their device-independent names."""

    def redirect(name: str, recording: type) -> None:
        original = getattr(torch, name)

        def create(*args: Any, **kwargs: Any) -> Any:
            device.translate(args[0] if args else kwargs.get("device"))
            return (recording if device.used else original)(*args, **kwargs)

        setattr(torch, name, make_class_proxy(original, choose_by_caller(create, original)))

    redirect("Stream", streams.Stream)
    redirect("Event", streams.Event)


def _replace_device_classes() -> None:
    """Let an index name a GPU, and let optimizers be ``capturable`` on the CPU."""
    vars(torch)["device"] = make_class_proxy(torch.device, create_device)
    for name, module in sys.modules.copy().items():
        if name.startswith("torch.optim.") and "_get_capturable_supported_devices" in vars(module):
            vars(module)["_get_capturable_supported_devices"] = _list_capturable_devices


def _list_capturable_devices(supports_xla: bool = True) -> list[str]:
    # Not a lambda, because importing torch.distributed.optim compiles it with TorchScript.
    return ["cpu"]


def _rename_checkpointed_attention() -> None:
    """Show the policies of selective checkpointing CUDA's attention operator, which is the one that they list."""
    from torch.utils import checkpoint

    aten = torch.ops.aten
    ours = (aten._scaled_dot_product_flash_attention_for_cpu, torch.ops.simdist._scaled_dot_product_stand_in)
    names = {op.default: aten._scaled_dot_product_flash_attention.default for op in ours}

    def wrap_policy(arguments: dict[str, Any]) -> None:
        if policy := arguments.get("policy_fn"):
            arguments["policy_fn"] = lambda ctx, op, /, *args, **kwargs: policy(ctx, names.get(op, op), *args, **kwargs)

    for mode in (checkpoint._CachingTorchDispatchMode, checkpoint._CachedTorchDispatchMode):
        rewrite_arguments(mode, "__init__", wrap_policy)


def _redirect_mixed_precision(device: CudaDevice) -> None:
    is_enabled, get_dtype = torch.is_autocast_enabled, torch.get_autocast_dtype

    def get_cuda_dtype() -> torch.dtype:
        return get_dtype("cpu" if is_enabled("cpu") else "cuda")

    def translate_autocast(arguments: dict[str, Any]) -> None:
        # Libraries disable CUDA's autocast whatever the device, which is no use of CUDA.
        if arguments["device_type"] == "cuda" and (device.used or arguments["enabled"]):
            dtype = arguments["dtype"] or get_cuda_dtype()
            enabled = arguments["enabled"] and dtype in (torch.bfloat16, torch.float16)
            arguments.update(device_type=device.translate_type("cuda"), dtype=dtype, enabled=enabled)

    def translate_scaler(arguments: dict[str, Any]) -> None:
        if arguments["enabled"]:
            # In newer versions of torch the default is None, for the current accelerator.
            arguments["device"] = device.translate_type(arguments["device"] or "cuda")

    def translate_decorator(arguments: dict[str, Any]) -> None:
        if arguments["device_type"] == "cuda":
            arguments["device_type"] = "cpu"

    def is_autocast_enabled(device_type: str = "cuda") -> bool:
        return is_enabled("cpu" if device_type == "cuda" and device.used else device_type)

    def get_autocast_dtype(device_type: str) -> torch.dtype:
        return get_cuda_dtype() if device_type == "cuda" and device.used else get_dtype(device_type)

    rewrite_arguments(torch.autocast, "__init__", translate_autocast)
    rewrite_arguments(torch.GradScaler, "__init__", translate_scaler)
    for name in ("custom_fwd", "custom_bwd"):
        rewrite_arguments(torch.amp, name, translate_decorator)
    vars(torch).update(
        is_autocast_enabled=BuiltinProxy(is_enabled, is_autocast_enabled),
        get_autocast_dtype=BuiltinProxy(get_dtype, get_autocast_dtype),
        get_autocast_gpu_dtype=BuiltinProxy(torch.get_autocast_gpu_dtype, get_cuda_dtype),
    )
