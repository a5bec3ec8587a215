"""The functions of ``torch.cuda`` and ``torch.accelerator`` on a rank without a GPU."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import Any, NoReturn

import torch

from simdist._src.base.errors import ProgramError
from simdist._src.extras.launcher.rank import streams
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.cuda_device import CudaDevice
from simdist._src.extras.launcher.rank.cuda_dtensor import ShardedRandomState
from simdist._src.extras.launcher.rank.cuda_identity import build_queries, describe_device, report_libraries
from simdist._src.extras.launcher.rank.cuda_patches import is_script_call
from simdist._src.extras.launcher.shapes.memory import MemoryMeter

#: Functions that manage the caching allocator, the driver or a profiler, and have no effect on results.
_HOUSEKEEPING = (
    *("empty_cache", "empty_host_cache", "ipc_collect", "caching_allocator_enable", "_dump_snapshot"),
    *("reset_accumulated_host_memory_stats", "reset_peak_host_memory_stats"),
    *("reset_accumulated_memory_stats", "_record_memory_history", "_set_allocator_settings"),
)
_HOUSEKEEPING_BINDINGS = ("_cuda_clearCublasWorkspaces", "_cuda_emptyCache", "_cuda_attach_out_of_memory_observer")


def replace_cuda_module(
    context: RankContext, device: CudaDevice, sharded: ShardedRandomState, memory: MemoryMeter
) -> None:
    """Replace each function in all the modules of ``torch.cuda`` and ``torch.accelerator`` that have it."""
    default_stream = streams.get_current_stream()
    gpu = describe_device(context.spec)
    report_libraries(device, gpu, context.spec.cuda_available)
    functions = {
        **build_queries(device, gpu, context.spec.cuda_available),
        **_build_selectors(device),
        **_build_settings(),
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
    vars(cuda.profiler).update(start=_ignore, stop=_ignore)
    # With a CUDA build of torch, this would choose the GPU for default meshes and barriers.
    torch._C._get_accelerator = lambda check=False: torch.device("cpu")
    if context.spec.cuda_available:
        vars(torch._C)["__getattr__"] = _find_binding
        # A CUDA build has these bindings, which would call the driver.
        vars(torch._C).update({name: _ignore for name in _HOUSEKEEPING_BINDINGS if name in vars(torch._C)})


def _find_binding(name: str) -> Callable[..., Any]:
    """Return a stand-in for a CUDA binding that this build lacks, because packages look these up when imported."""
    if not (name.startswith("_cuda_") and is_script_call()):
        raise AttributeError(f"module 'torch._C' has no attribute {name!r}")

    def reject(*args: Any, **kwargs: Any) -> NoReturn:
        raise ProgramError(f"torch._C.{name} needs a real CUDA device")

    return _ignore if name in _HOUSEKEEPING_BINDINGS else reject


def _build_selectors(state: CudaDevice) -> dict[str, Any]:
    """Return the functions that select devices."""
    return {
        "init": state.use,
        **dict.fromkeys(("set_device", "set_device_index", "set_device_idx"), state.select),
        **dict.fromkeys(("current_device", "current_device_index", "current_device_idx"), lambda: state.index),
        **dict.fromkeys(("device", "device_index"), _as_class(state.selecting)),
        "device_of": _as_class(lambda x: state.selecting(None)),
    }


def _build_settings() -> dict[str, Any]:
    """Return the functions for settings that have no effect, but that a script may read back."""
    settings: dict[str, Any] = {"mode": 0, "fraction": 1.0}
    modes = {"default": 0, "warn": 1, "error": 2}
    return {
        "get_sync_debug_mode": lambda: settings["mode"],
        "set_sync_debug_mode": lambda debug_mode: settings.update(mode=modes.get(debug_mode, debug_mode)),
        "get_per_process_memory_fraction": lambda device=None: settings["fraction"],
        "set_per_process_memory_fraction": lambda fraction, device=None: settings.update(fraction=fraction),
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


def build_memory_functions(meter: MemoryMeter, total: int) -> dict[str, Any]:
    """Return the memory statistics of ``torch.cuda`` by name, for a device with ``total`` bytes."""

    def collect_statistics(*args: Any, **kwargs: Any) -> dict[str, int]:
        statistics = defaultdict[str, int](int)
        for moment, memory in (("current", meter.current), ("peak", meter.script_peak)):
            statistics[f"reserved_bytes.all.{moment}"] = memory.reserved
            for name in ("allocated", "active", "requested"):
                statistics[f"{name}_bytes.all.{moment}"] = memory.in_use
        return statistics

    def nest_statistics(*args: Any, **kwargs: Any) -> dict[str, Any]:
        nested: dict[str, Any] = {}
        for key, size in collect_statistics().items():
            name, pool, moment = key.split(".")
            nested.setdefault(name, {pool: {}})[pool][moment] = size
        return nested

    def get_free_and_total(*args: Any, **kwargs: Any) -> tuple[int, int]:
        return max(total - meter.current.reserved, 0), total

    def summarize(*args: Any, **kwargs: Any) -> str:
        return f"simulated GPU: {meter.current.in_use:,} bytes allocated, {meter.current.reserved:,} reserved"

    resets = ("reset_peak_memory_stats", "reset_max_memory_allocated", "reset_max_memory_cached")
    return {
        "memory_allocated": lambda *args, **kwargs: meter.current.in_use,
        "memory_reserved": lambda *args, **kwargs: meter.current.reserved,
        "max_memory_allocated": lambda *args, **kwargs: meter.script_peak.in_use,
        "max_memory_reserved": lambda *args, **kwargs: meter.script_peak.reserved,
        **dict.fromkeys(resets, lambda *args, **kwargs: meter.reset_script_peak()),
        **dict.fromkeys(("mem_get_info", "get_memory_info"), get_free_and_total),
        "device_memory_used": lambda *args, **kwargs: meter.current.reserved,
        "memory_stats": collect_statistics,
        "memory_stats_as_nested_dict": nest_statistics,
        "memory_snapshot": lambda *args, **kwargs: [],
        **dict.fromkeys(("memory_summary", "list_gpu_processes"), summarize),
    }
