"""What ``torch.cuda``, ``torch.version`` and ``torch.backends`` report about the simulated GPU and its libraries.

Torch's own code keeps the answers of its real build, on which its imports depend.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from types import ModuleType
from typing import Any

import torch

from simdist._src.clock.timing.compute.device_specs import Chip, devices
from simdist._src.extras.launcher.nvidia_smi import provide_nvidia_smi
from simdist._src.extras.launcher.placement import get_place
from simdist._src.extras.launcher.protocol import ScriptSpec
from simdist._src.extras.launcher.rank.cuda_device import CudaDevice
from simdist._src.extras.launcher.rank.cuda_patches import choose_by_caller, is_script_call

#: Recent versions of the libraries. Scripts compare them with older ones before they use bfloat16 or a kernel.
_CUDA_VERSION = "13.0"
_CUDNN_VERSION = 91900
_NCCL_VERSION = (2, 28, 0)
_DEFAULT_MEMORY_BYTES = 80 * 2**30
#: These read NVML, and describe an idle GPU as the stand-in for ``nvidia-smi`` does.
_SENSORS = ("utilization", "memory_usage", "temperature", "power_draw", "clock_rate")


@dataclass(frozen=True)
class DeviceProperties:
    """The result of ``torch.cuda.get_device_properties``."""

    name: str
    major: int
    minor: int
    multi_processor_count: int
    max_threads_per_multi_processor: int
    warp_size: int
    total_memory: int
    max_threads_per_block: int = 1024
    regs_per_multiprocessor: int = 2**16
    shared_memory_per_block: int = 48 * 2**10
    is_integrated: int = 0
    is_multi_gpu_board: int = 0


def describe_device(spec: ScriptSpec) -> DeviceProperties:
    """Return the properties of the launch's device, with the memory with which its peak is compared."""
    chip = devices.get(spec.device).chip if spec.device in devices.names() else Chip()
    name = chip.name or f"simdist {spec.device}"
    memory = int(spec.device_bytes or _DEFAULT_MEMORY_BYTES)
    return DeviceProperties(name, *chip.capability, chip.multiprocessors, chip.threads, chip.warp_size, memory)


def build_queries(state: CudaDevice, gpu: DeviceProperties, available: bool) -> dict[str, Any]:
    """Return the functions of ``torch.cuda`` and ``torch.accelerator`` that describe devices, by name."""
    accelerator = torch.device("cuda") if available else None
    architecture = f"{gpu.major}{gpu.minor}"
    return {
        "is_available": choose_by_caller(lambda: available, _answer(False)),
        "is_initialized": choose_by_caller(lambda: state.used, _answer(False)),
        "device_count": choose_by_caller(lambda: state.count * available, _answer(0)),
        "current_accelerator": choose_by_caller(_answer(accelerator), _answer(None)),
        "get_device_properties": _answer(gpu),
        "get_device_name": _answer(gpu.name),
        "get_device_capability": _answer((gpu.major, gpu.minor)),
        "get_arch_list": lambda: [f"sm_{architecture}"] * available,
        "get_gencode_flags": _answer(f"-gencode compute=compute_{architecture},code=sm_{architecture}" * available),
        "can_device_access_peer": lambda device, peer_device: device != peer_device,
        "get_allocator_backend": _answer("native"),
        "is_bf16_supported": lambda including_emulation=True: available and (including_emulation or gpu.major >= 8),
        "is_tf32_supported": lambda: available and gpu.major >= 8,
        **dict.fromkeys(_SENSORS, _answer(0)),
    }


def report_libraries(state: CudaDevice, gpu: DeviceProperties, available: bool) -> None:
    """Replace the answers outside of ``torch.cuda``'s own namespace."""
    vars(torch.cuda.nccl).update(version=_answer(_NCCL_VERSION))
    # Extensions such as torchvision compare a CUDA build's version with their own, so that one stays.
    _report_cuda_version((torch.version.cuda or _CUDA_VERSION) if available else None)
    if not available:
        return
    provide_nvidia_smi(gpu.name, state.count, gpu.total_memory, f"{gpu.major}.{gpu.minor}")
    has_flash = gpu.major >= 8

    def can_use_flash(params: Any, debug: bool = False) -> bool:
        return has_flash and params.query.element_size() == 2 and params.attn_mask is None

    def get_device_module(device: Any = None) -> Any:
        return find_module("cuda" if device is None else device)

    find_module = torch.get_device_module
    backends = torch.backends
    replacements: dict[tuple[Any, str], Callable[..., Any]] = {
        (backends.cuda, "is_built"): _answer(True),
        (backends.cuda, "is_flash_attention_available"): _answer(True),
        (backends.cuda, "can_use_flash_attention"): can_use_flash,
        (backends.cuda, "can_use_cudnn_attention"): can_use_flash,
        (backends.cuda, "can_use_efficient_attention"): lambda params, debug=False: params.query.element_size() <= 4,
        (backends.cudnn, "is_available"): _answer(True),
        (backends.cudnn, "is_acceptable"): lambda tensor: get_place(tensor).is_gpu and tensor.is_floating_point(),
        (backends.cudnn, "version"): _answer(_CUDNN_VERSION),
        (torch.cuda.nccl, "is_available"): _answer(True),
        (torch.cuda.amp, "amp_definitely_not_available"): _answer(False),
        (torch.cuda.amp.common, "amp_definitely_not_available"): _answer(False),
        (torch, "get_device_module"): get_device_module,
    }
    for (module, name), function in replacements.items():
        if original := getattr(module, name, None):
            vars(module)[name] = choose_by_caller(function, original)


def _report_cuda_version(version: str | None) -> None:
    real = torch.version.cuda
    attribute = property(lambda module: version if is_script_call() else real)
    torch.version.__class__ = type("module", (ModuleType,), {"cuda": attribute})


def _answer(value: Any) -> Callable[..., Any]:
    return lambda *args, **kwargs: value
