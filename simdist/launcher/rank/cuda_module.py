"""The functions of ``torch.cuda`` and ``torch.accelerator`` on a rank without a GPU."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import Any, NoReturn

import torch

from simdist.errors import ProgramError
from simdist.launcher.nvidia_smi import provide_nvidia_smi
from simdist.launcher.rank import streams
from simdist.launcher.rank.context import RankContext
from simdist.launcher.rank.cuda_device import CudaDevice
from simdist.launcher.rank.cuda_dtensor import ShardedRandomState
from simdist.launcher.rank.cuda_patches import choose_by_caller
from simdist.launcher.rank.cuda_properties import DeviceProperties, build_memory_functions, describe_device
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
