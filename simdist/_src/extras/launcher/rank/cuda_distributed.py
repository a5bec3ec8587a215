"""The devices of process groups, meshes, DDP and FSDP in a CUDA script.

To torch's own code, host memory and the GPU are equal devices. It therefore skips the moves that follow a comparison of
devices, which are added here.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d as c10d
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.fsdp._flat_param import FlatParamHandle
from torch.distributed.fsdp._fully_shard import _fsdp_init, _fsdp_state
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_any_only, tree_map_only

from simdist._src.extras.launcher.placement import Place, get_place
from simdist._src.extras.launcher.rank.cuda_device import GPU_DEVICE, GPU_TYPE, HOST_DEVICE, CudaDevice, is_cuda
from simdist._src.extras.launcher.rank.cuda_moves import move_to
from simdist._src.extras.launcher.rank.cuda_patches import (
    choose_by_caller,
    is_script_frame,
    replace_imported,
    rewrite_arguments,
)


def redirect_distributed(device: CudaDevice, available: bool) -> None:
    """Make ``torch.distributed`` accept NCCL and CUDA devices, and move tensors where it would on a GPU."""
    _redirect_groups(device, available)
    _report_node_size(device)
    _redirect_meshes(device)
    _redirect_ddp(device)
    _redirect_fsdp1(device)
    _redirect_fsdp1_offloading(device)
    _redirect_fsdp2()


def _redirect_groups(device: CudaDevice, available: bool) -> None:
    def choose_backend(arguments: dict[str, Any]) -> None:
        if is_cuda(arguments["device_id"]):
            device.select(arguments["device_id"])
            arguments.update(backend=arguments["backend"] or "nccl", device_id=None)
        if "nccl" in str(arguments["backend"]).lower():
            device.use()

    rewrite_arguments(c10d, "init_process_group", choose_backend)
    vars(c10d)["default_pg_nccl_timeout"] = c10d.default_pg_timeout  # a CPU build has none, and warns
    vars(dist).update(init_process_group=c10d.init_process_group)
    vars(dist).update(is_nccl_available=choose_by_caller(lambda: available, c10d.is_nccl_available))
    if not hasattr(dist, "ProcessGroupNCCL"):  # its options tune NCCL's kernels
        options = {"Options": lambda *args, **kwargs: SimpleNamespace(config=SimpleNamespace(), **kwargs)}
        vars(dist)["ProcessGroupNCCL"] = type("ProcessGroupNCCL", (), options)


def _report_node_size(device: CudaDevice) -> None:
    """Give the GPUs of a node to the code that forms groups by them, such as FSDP1's hybrid strategies.

    Most of it asks the module of its device type, which it takes to be ``torch.cpu``.
    """

    def choose_size(arguments: dict[str, Any]) -> None:
        if arguments["group_size"] is None:
            arguments["group_size"] = device.count

    rewrite_arguments(c10d, "new_subgroups", choose_size)
    vars(dist).update(new_subgroups=c10d.new_subgroups)
    count = choose_by_caller(torch.cpu.device_count, lambda: device.count)
    device.on_first_use.append(lambda: vars(torch.cpu).update(device_count=count))


def _redirect_meshes(device: CudaDevice) -> None:
    from_local = DTensor.from_local

    def translate_mesh(arguments: dict[str, Any]) -> None:
        is_default = device.used and _is_created_by_fsdp()
        arguments["device_type"] = device.translate_type("cuda" if is_default else arguments["device_type"])

    def distribute(tensor: Tensor, device_mesh: DeviceMesh | None = None, *args: Any, **kwargs: Any) -> DTensor:
        moved = _move_to_mesh(tensor, device_mesh)
        if moved is not tensor and tensor.is_leaf:
            moved = moved.detach().requires_grad_(tensor.requires_grad)
        return distribute_tensor(moved, device_mesh, *args, **kwargs)

    @functools.wraps(from_local)
    def wrap_local(local_tensor: Tensor, device_mesh: DeviceMesh | None = None, *args: Any, **kwargs: Any) -> DTensor:
        # FSDP keeps offloaded shards in host memory.
        if is_script_frame(sys._getframe(1)):
            local_tensor = _move_to_mesh(local_tensor, device_mesh)
        return from_local(local_tensor, device_mesh, *args, **kwargs)

    rewrite_arguments(DeviceMesh, "__init__", translate_mesh)
    replace_imported(distribute_tensor, distribute)
    setattr(DTensor, "from_local", staticmethod(wrap_local))  # noqa: B010  # mypy forbids assigning to a method


def _is_created_by_fsdp() -> bool:
    """Return whether a mesh is the default one of ``fully_shard``, which is on the accelerator."""
    frame: Any = sys._getframe()
    while frame is not None and not is_script_frame(frame):
        if frame.f_code.co_name.startswith("_init_default") and frame.f_globals is vars(_fsdp_init):
            return True
        frame = frame.f_back
    return False


def _move_to_mesh(x: Tensor, mesh: DeviceMesh | None) -> Tensor:
    if mesh is None or isinstance(x, DTensor):
        return x
    return move_to(x, Place.GPU if mesh._device_type is GPU_TYPE else Place.HOST)


def _move_inputs(args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Return the arguments of a forward pass on the GPU."""
    inputs = (args, kwargs)
    if tree_any_only(Tensor, lambda x: not get_place(x).is_gpu, inputs):
        inputs = tree_map_only(Tensor, lambda x: move_to(x, Place.GPU), inputs)
    return inputs


def _move_inputs_of(wrapper: type, name: str, applies: Callable[[Any], object]) -> None:
    """Make a wrapper's method ``name`` move its arguments to the GPU, for the modules to which that ``applies``."""
    forward = getattr(wrapper, name)

    @functools.wraps(forward)
    def forward_on_gpu(module: torch.nn.Module, *args: Any, **kwargs: Any) -> Any:
        if applies(module):
            args, kwargs = _move_inputs(args, kwargs)
        return forward(module, *args, **kwargs)

    setattr(wrapper, name, forward_on_gpu)


def _redirect_ddp(device: CudaDevice) -> None:
    def drop_devices(arguments: dict[str, Any]) -> None:
        # Torch's modules accept attributes before their constructor has run.
        vars(arguments["self"])["_simdist_moves_inputs"] = bool(arguments["device_ids"]) and device.used
        arguments.update(device_ids=None, output_device=None)

    rewrite_arguments(DistributedDataParallel, "__init__", drop_devices)
    _move_inputs_of(DistributedDataParallel, "_run_ddp_forward", lambda ddp: vars(ddp).get("_simdist_moves_inputs"))


def _redirect_fsdp1(device: CudaDevice) -> None:
    def translate_device(arguments: dict[str, Any]) -> None:
        if device.used or is_cuda(arguments["device_id"]):
            arguments["device_id"] = device.translate("cuda")

    rewrite_arguments(FullyShardedDataParallel, "__init__", translate_device)
    # FSDP computes on the current device of the accelerator, which it takes to be torch.cpu.
    get_current = choose_by_caller(torch.cpu.current_device, lambda: GPU_TYPE)
    device.on_first_use.append(lambda: vars(torch.cpu).update(current_device=get_current))
    _move_inputs_of(FullyShardedDataParallel, "forward", lambda fsdp: device.used and fsdp._is_root is not False)


def _redirect_fsdp1_offloading(device: CudaDevice) -> None:
    handles: Any = FlatParamHandle
    shard = handles.shard
    prepare = handles.pre_unshard

    def shard_to_host(handle: Any) -> None:
        shard(handle)
        if handle._offload_params and device.used:
            handle.flat_param_to(HOST_DEVICE, non_blocking=True)

    def prepare_on_gpu(handle: Any) -> bool:
        has_changed: bool = prepare(handle)
        if handle._offload_params and device.used and not get_place(handle.flat_param).is_gpu:
            handle.flat_param_to(GPU_DEVICE, non_blocking=True)
            return True
        return has_changed

    handles.shard = shard_to_host
    handles.pre_unshard = prepare_on_gpu


def _redirect_fsdp2() -> None:
    get_device = _fsdp_init._get_device_from_mesh
    move_states = _fsdp_init._move_states_to_device
    begin_forward = _fsdp_state.FSDPState._root_pre_forward

    def get_mesh_device(mesh: DeviceMesh) -> torch.device:
        return GPU_DEVICE if mesh._device_type is GPU_TYPE else get_device(mesh)

    def move_states_to_gpu(params: list[Any], buffers: list[Tensor], device: torch.device) -> None:
        move_states(params, buffers, device)
        if device is GPU_DEVICE:
            for x in (*params, *buffers):
                if not (get_place(x).is_gpu or x.is_meta or hasattr(x, "__tensor_flatten__")):
                    x.data = move_to(x.detach(), Place.GPU)

    @functools.wraps(begin_forward)
    def begin_forward_on_gpu(state: Any, module: torch.nn.Module, args: Any, kwargs: dict[str, Any]) -> Any:
        if state._device is GPU_DEVICE and state._state_ctx.iter_forward_root is None:
            args, kwargs = _move_inputs(args, kwargs)
        return begin_forward(state, module, args, kwargs)

    replace_imported(get_device, get_mesh_device)
    replace_imported(move_states, move_states_to_gpu)
    setattr(_fsdp_state.FSDPState, begin_forward.__name__, begin_forward_on_gpu)
