"""The functions of ``torch.cuda`` and ``torch.accelerator`` on a rank without a GPU."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, NoReturn

import torch

from simdist.errors import ProgramError
from simdist.launcher.nvidia_smi import provide_nvidia_smi
from simdist.launcher.protocol import DeviceMemory, ScriptSpec
from simdist.launcher.rank import streams
from simdist.launcher.rank.context import RankContext
from simdist.launcher.rank.cuda_device import CudaDevice
from simdist.launcher.rank.cuda_dtensor import ShardedRandomState
from simdist.launcher.rank.cuda_patches import choose_by_caller
from simdist.launcher.shapes.memory import MemoryMeter

#: The version that scripts and torch's loggers are told. Scripts compare it with 2.10 before they use bfloat16.
_NCCL_VERSION = (2, 28, 0)
#: Functions that manage the caching allocator, the driver or a profiler, and have no effect on results.
_HOUSEKEEPING = (
    *("empty_cache", "empty_host_cache", "ipc_collect", "set_per_process_memory_fraction", "set_sync_debug_mode"),
    *("reset_accumulated_memory_stats", "_record_memory_history", "_set_allocator_settings"),
)


def replace_cuda_module(
    context: RankContext, device: CudaDevice, sharded: ShardedRandomState, memory: MemoryMeter
) -> None:
    """Replace each function in all the modules of ``torch.cuda`` and ``torch.accelerator`` that have it."""
    default_stream = streams.get_current_stream()
    gpu = describe_device(context.spec)
    if context.spec.cuda_available:
        provide_nvidia_smi(gpu.name, device.count, gpu.total_memory, f"{gpu.major}.{gpu.minor}")
    functions = {
        **_build_queries(device, gpu, context.spec.cuda_available),
        **_build_random_functions(sharded),
        **build_memory_functions(memory, gpu.total_memory),
        **dict.fromkeys(_HOUSEKEEPING, _ignore),
        **streams.REPLACEMENTS,
        "default_stream": lambda device=None: default_stream,
        "set_stream": streams.set_current_stream,
        "synchronize": context.synchronize,
        "is_current_stream_capturing": lambda: False,
        **dict.fromkeys(("graph_pool_handle", "make_graphed_callables"), _reject_graph),
        "_lazy_init": _reject_device_access,
    }
    cuda, accelerator = torch.cuda, torch.accelerator
    for module in (cuda, cuda.random, cuda.memory, cuda.graphs, accelerator, accelerator.memory):
        vars(module).update({name: value for name, value in functions.items() if name in vars(module)})
    for graph in (cuda.CUDAGraph, cuda.graph, getattr(accelerator, "Graph", cuda.CUDAGraph)):
        graph.__new__ = _reject_graph  # type: ignore[method-assign]  # they remain classes, for annotations
    vars(cuda.nvtx).update(dict.fromkeys(("range_push", "range_pop", "range_start", "range_end", "mark"), _ignore))
    vars(cuda.nccl).update(version=lambda: _NCCL_VERSION)
    vars(cuda.profiler).update(start=_ignore, stop=_ignore)
    # With a CUDA build of torch, this would choose the GPU for default meshes and barriers.
    torch._C._get_accelerator = lambda check=False: torch.device("cpu")


def _build_queries(state: CudaDevice, properties: DeviceProperties, available: bool) -> dict[str, Any]:
    """Return the functions that describe and select devices. They tell torch's own code that there is no GPU."""
    accelerator = torch.device("cuda") if available else None
    return {
        "is_available": choose_by_caller(lambda: available, lambda: False),
        "is_initialized": choose_by_caller(lambda: state.used, lambda: False),
        "device_count": choose_by_caller(lambda: state.count * available, lambda: 0),
        "current_accelerator": choose_by_caller(lambda check_available=False: accelerator, _ignore),
        "init": state.use,
        **dict.fromkeys(("set_device", "set_device_index", "set_device_idx"), state.select),
        **dict.fromkeys(("current_device", "current_device_index", "current_device_idx"), lambda: state.index),
        **dict.fromkeys(("device", "device_index"), _as_class(state.selecting)),
        "device_of": _as_class(lambda x: state.selecting(None)),
        "get_device_properties": lambda device=None: properties,
        "get_device_name": lambda device=None: properties.name,
        "get_device_capability": lambda device=None: (properties.major, properties.minor),
        "is_bf16_supported": lambda including_emulation=True: (
            available and (including_emulation or properties.major >= 8)
        ),
        "is_tf32_supported": lambda: available and properties.major >= 8,
    }


def _as_class(create: Callable[..., Any]) -> type:
    """Return a class whose call is that of ``create``, because torch passes these names to ``isinstance``."""
    return type("device", (), {"__new__": lambda cls, *args, **kwargs: create(*args, **kwargs)})


def _build_random_functions(sharded: ShardedRandomState) -> dict[str, Any]:
    """Return the functions of CUDA's generator, which is the CPU's because that fills all tensors."""
    generator = torch.default_generator

    def manual_seed(seed: int) -> None:
        generator.manual_seed(int(seed))
        sharded.reseed(seed)

    return {
        **dict.fromkeys(("manual_seed", "manual_seed_all"), manual_seed),
        **dict.fromkeys(("seed", "seed_all"), lambda: manual_seed(generator.seed())),
        "initial_seed": generator.initial_seed,
        "get_rng_state": lambda device="cuda": generator.get_state(),
        "get_rng_state_all": lambda: [generator.get_state()],
        "set_rng_state": lambda new_state, device="cuda": torch.set_rng_state(new_state),
        "set_rng_state_all": lambda new_states: torch.set_rng_state(next(iter(new_states))),
        "default_generators": defaultdict(lambda: generator),
    }


def _ignore(*args: Any, **kwargs: Any) -> None:
    return None


def _reject_graph(*args: Any, **kwargs: Any) -> NoReturn:
    raise ProgramError(
        "CUDA graphs need a GPU, and simdist launch runs on the CPU; turn them off in the script. The simulated time "
        "includes no kernel launch overhead, so it already reflects their benefit"
    )


def _reject_device_access() -> NoReturn:
    raise ProgramError("this call needs a real CUDA device")


@dataclass(frozen=True)
class DeviceProperties:
    """The result of ``torch.cuda.get_device_properties``. The defaults are an A100's."""

    name: str
    major: int = 8
    minor: int = 0
    multi_processor_count: int = 108
    max_threads_per_multi_processor: int = 2048
    warp_size: int = 32
    total_memory: int = 80 * 2**30


#: By preset. The names are the driver's, by which scripts look up peak FLOP/s.
GPU_PROPERTIES = {
    "b200": DeviceProperties("NVIDIA B200", 10, 0, 148),
    "h200": DeviceProperties("NVIDIA H200", 9, 0, 132),
    "h100": DeviceProperties("NVIDIA H100 80GB HBM3", 9, 0, 132),
    "a100": DeviceProperties("NVIDIA A100-SXM4-80GB"),
    "mi300x": DeviceProperties("AMD Instinct MI300X", 9, 4, 304, warp_size=64),
    "l40s": DeviceProperties("NVIDIA L40S", 8, 9, 142, 1536),
    "a40": DeviceProperties("NVIDIA A40", 8, 6, 84, 1536),
    "rtx4090": DeviceProperties("NVIDIA GeForce RTX 4090", 8, 9, 128, 1536),
    "l4": DeviceProperties("NVIDIA L4", 8, 9, 58, 1536),
    "a6000": DeviceProperties("NVIDIA RTX A6000", 8, 6, 84, 1536),
    "rtx5090": DeviceProperties("NVIDIA GeForce RTX 5090", 12, 0, 170, 1536),
    "rtx3090": DeviceProperties("NVIDIA GeForce RTX 3090", 8, 6, 82, 1536),
    "v100": DeviceProperties("Tesla V100-SXM2-32GB", 7, 0, 80),
}


def describe_device(spec: ScriptSpec) -> DeviceProperties:
    """Return the properties of the launch's device, with the memory with which its peak is compared."""
    properties = GPU_PROPERTIES.get(spec.device, DeviceProperties(f"simdist {spec.device}"))
    return replace(properties, total_memory=int(spec.device_bytes or properties.total_memory))


def build_memory_functions(meter: MemoryMeter, total: int) -> dict[str, Any]:
    """Return the memory statistics of ``torch.cuda`` by name, for a device with ``total`` bytes."""

    def collect_statistics(*args: Any, **kwargs: Any) -> dict[str, int]:
        statistics = defaultdict[str, int](int)
        for moment, memory in (("current", meter.current), ("peak", meter.script_peak)):
            statistics[f"reserved_bytes.all.{moment}"] = memory.reserved
            for name in ("allocated", "active", "requested"):
                statistics[f"{name}_bytes.all.{moment}"] = memory.in_use
        return statistics

    def get_free_and_total(*args: Any, **kwargs: Any) -> tuple[int, int]:
        return max(total - meter.current.reserved, 0), total

    resets = ("reset_peak_memory_stats", "reset_max_memory_allocated", "reset_max_memory_cached")
    return {
        "memory_allocated": lambda *args, **kwargs: meter.current.in_use,
        "memory_reserved": lambda *args, **kwargs: meter.current.reserved,
        "max_memory_allocated": lambda *args, **kwargs: meter.script_peak.in_use,
        "max_memory_reserved": lambda *args, **kwargs: meter.script_peak.reserved,
        **dict.fromkeys(resets, lambda *args, **kwargs: meter.reset_script_peak()),
        **dict.fromkeys(("mem_get_info", "get_memory_info"), get_free_and_total),
        "memory_stats": collect_statistics,
        "memory_summary": lambda *args, **kwargs: _summarize(meter.current),
    }


def _summarize(memory: DeviceMemory) -> str:
    return f"simulated GPU: {memory.in_use:,} bytes allocated, {memory.reserved:,} reserved"
