"""What a script is told about the simulated GPU and its memory."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, replace
from typing import Any

from simdist.launcher.protocol import DeviceMemory, ScriptSpec
from simdist.launcher.shapes.memory import MemoryMeter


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
