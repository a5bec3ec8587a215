"""What tensors and meshes report as their device.

The script sees CUDA wherever a GPU would show it, because it decides by that whether to copy. Two kinds of code see the
CPU instead, and so choose their portable implementations: torch itself, and code that would call a GPU kernel
that has no stand-in.
"""

from __future__ import annotations

import os
import sys
from types import CodeType, FrameType
from typing import Any

import torch
from torch import Tensor
from torch.distributed._shard.sharded_tensor.api import _SHARDED_OPS
from torch.distributed.device_mesh import DeviceMesh

from simdist._src.extras.launcher.placement import get_place
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.cuda_device import GPU_DEVICE, GPU_TYPE, HOST_DEVICE, CudaDevice
from simdist._src.extras.launcher.rank.cuda_patches import is_script_frame
from simdist._src.extras.launcher.rank.cuda_tensors import GpuGenerator
from simdist._src.extras.launcher.rank.kernel_callers import calls_kernels


def report_places(context: RankContext, device: CudaDevice) -> None:
    """Replace ``device``, ``is_cuda`` and their relatives. Unless CUDA is available, all code sees the CPU."""
    get_real_device = torch._C.TensorBase.device.__get__
    callers: dict[CodeType, bool] = {}

    def sees_cuda(frame: FrameType) -> bool:
        code = frame.f_code
        if code not in callers:
            callers[code] = context.spec.cuda_available and is_script_frame(frame)
            if callers[code] and calls_kernels(frame, context.spec.shapes_only):
                callers[code] = False
                context.cpu_functions.add(
                    f"{code.co_name} ({os.path.basename(code.co_filename)}:{code.co_firstlineno})"
                )
        return callers[code]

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
    # ShardedTensor finds its implementation of a property by the getter.
    _SHARDED_OPS[vars(Tensor)["device"].__get__] = _SHARDED_OPS[get_real_device]
