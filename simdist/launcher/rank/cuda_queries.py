"""What tensors and meshes report as their device.

The script sees CUDA wherever a GPU would show it, because it decides by that whether to copy. Two kinds of code see the
CPU instead, and so choose their portable implementations: torch itself, and code that would call a GPU kernel
that has no stand-in.
"""

from __future__ import annotations

import sys
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

import torch
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh

from simdist.launcher.kernels.triton_kernels import can_import_triton
from simdist.launcher.placement import get_place
from simdist.launcher.rank.cuda_device import GPU_DEVICE, GPU_TYPE, HOST_DEVICE, CudaDevice
from simdist.launcher.rank.cuda_patches import is_script_frame
from simdist.launcher.rank.cuda_tensors import GpuGenerator

#: Packages of kernels that need a GPU. With ``--shapes-only``, Triton's are skipped instead.
KERNEL_PACKAGES = frozenset({"triton", "apex", "transformer_engine", "cupy", "cutlass"})


def report_places(device: CudaDevice, available: bool, shapes_only: bool) -> None:
    """Replace ``device``, ``is_cuda`` and their relatives. Unless CUDA is ``available``, all code sees the CPU."""
    get_real_device = torch._C.TensorBase.device.__get__
    callers: dict[CodeType, bool] = {}

    def sees_cuda(frame: FrameType) -> bool:
        if frame.f_code not in callers:
            callers[frame.f_code] = available and is_script_frame(frame) and not _calls_kernels(frame, shapes_only)
        return callers[frame.f_code]

    def find_device(x: Tensor, frame: FrameType) -> torch.device:
        real: torch.device = get_real_device(x)
        if real != HOST_DEVICE:
            return real
        if not get_place(x).is_gpu:
            return HOST_DEVICE
        return device.own if sees_cuda(frame) else GPU_DEVICE

    def get_device(x: Tensor) -> int:
        index = find_device(x, sys._getframe(1)).index
        return -1 if index is None else index

    def get_mesh_type(mesh: DeviceMesh) -> str:
        return "cuda" if mesh._device_type is GPU_TYPE and sees_cuda(sys._getframe(1)) else mesh._device_type

    replacements: dict[tuple[type, str], Any] = {
        (Tensor, "device"): property(lambda x: find_device(x, sys._getframe(1))),
        (Tensor, "is_cuda"): property(lambda x: find_device(x, sys._getframe(1)).type == "cuda"),
        (Tensor, "is_cpu"): property(lambda x: find_device(x, sys._getframe(1)).type == "cpu"),
        (Tensor, "get_device"): get_device,
        (GpuGenerator, "device"): property(lambda _: device.own if sees_cuda(sys._getframe(1)) else GPU_DEVICE),
        (DeviceMesh, "device_type"): property(get_mesh_type),
    }
    for (owner, name), value in replacements.items():
        setattr(owner, name, value)


def _calls_kernels(frame: FrameType, shapes_only: bool) -> bool:
    """Return whether a function imports a kernel package, or names something that leads to one."""
    if frame.f_code.co_name == "<module>":  # it names all that its file imports
        return False
    can_skip = shapes_only and can_import_triton(frame.f_globals.get("__name__", ""))
    packages = KERNEL_PACKAGES - {"triton"} if can_skip else KERNEL_PACKAGES
    return _reaches_kernels(frame.f_code, frame.f_globals, packages, set())


def _reaches_kernels(
    code: CodeType, namespace: dict[str, Any], packages: frozenset[str], visited: set[CodeType]
) -> bool:
    if code in visited:
        return False
    visited.add(code)
    values = [namespace[name] for name in code.co_names if name in namespace]
    owners = [vars(value) for value in values if isinstance(value, ModuleType | type) and not _is_torch(value)]
    values += [owner[name] for owner in owners for name in (*code.co_names, "forward") if name in owner]
    if any(name.partition(".")[0] in packages for name in (*code.co_names, *map(_get_module_name, values))):
        return True
    functions = [value.__func__ if isinstance(value, staticmethod) else value for value in values]
    return any(
        _reaches_kernels(function.__code__, function.__globals__, packages, visited)
        for function in functions
        if isinstance(function, FunctionType) and not _is_torch(function)
    )


def _is_torch(value: object) -> bool:
    return _get_module_name(value).partition(".")[0] == "torch"


def _get_module_name(value: object) -> str:
    if isinstance(value, ModuleType):
        return value.__name__
    return str(value.__module__ if isinstance(value, FunctionType | type) else type(value).__module__)
