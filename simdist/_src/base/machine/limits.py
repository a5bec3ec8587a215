"""Upper limits on configured sizes, such as the number of workers, and checks against this machine's memory.

A mistyped size should fail immediately instead of after filling the memory, so sizes are checked before any objects are
created. The limits are based on measurements: at a limit, the work takes minutes on one core.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Mapping, Sized
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.base.settings.units import format_size

#: Holds the control groups, through which a container or a batch scheduler limits CPU and memory on Linux.
CGROUP_ROOT = Path("/sys/fs/cgroup")
#: Has one line ``ID:CONTROLLERS:GROUP`` per hierarchy. That of cgroup v2 names no controller.
MEMBERSHIP_FILE = Path("/proc/self/cgroup")


class CountLimit(NamedTuple):
    """An upper limit on the number of objects of one kind.

    Attributes:
        maximum: the maximum count.
        noun: plural name of the objects, for error messages.
        reason: reason for the limit, for error messages.
    """

    maximum: int
    noun: str
    reason: str

    def check(self, got: int, where: str) -> None:
        """Raise InputError if ``got`` exceeds the limit; ``where`` names the responsible setting."""
        if got > self.maximum:
            raise InputError(
                f"{where}: got {got:,} {self.noun}; expected at most {self.maximum:,}, because {self.reason}"
            )


WORKER_LIMIT = CountLimit(65_536, "workers", "planning that many takes half a minute, and a run far longer")
HOST_LIMIT = CountLimit(65_536, "hosts", "each host gets a node and routes, even if it is unused")
LINK_LIMIT = CountLimit(
    2_000_000, "links between nodes", "a full mesh of 1,000 hosts has half as many and takes seconds"
)
THREAD_LIMIT = CountLimit(1024, "threads", "no machine has that many cores, and each thread uses memory")
TENSOR_LIMIT = CountLimit(100_000, "parameter tensors", "Llama 3 405B has 1,137")
MICRO_BATCH_LIMIT = CountLimit(10_000, "micro-batches in a step", "they run sequentially")
PLANNED_STEP_LIMIT = CountLimit(
    20_000, "steps to plan", "a plan keeps the times of each, and one period stands for all"
)
PLANNED_WORKER_PASS_LIMIT = CountLimit(
    262_144, "passes to plan (workers x steps x accumulate)", "each worker has its own simulated clock"
)
PLANNED_TENSOR_PASS_LIMIT = CountLimit(
    524_288,
    "passes through a tensor-parallel block to plan (workers x steps x accumulate x blocks per stage)",
    "each is simulated on its worker's own clock, which takes about a millisecond",
)
RECORDED_STEP_LIMIT = CountLimit(20_000, "steps that do not repeat", "a plan traces each of them")
TRACED_STEP_LIMIT = CountLimit(
    1_000_000, "steps of start-up and period", "a plan visits each of them; --set steps=N plans only the first N"
)
IMPORTED_STEP_LIMIT = CountLimit(20_000_000, "steps", "each is a row of steps.parquet")
SWEEP_POINT_LIMIT = CountLimit(
    10_000, "combinations", "each is a separate run, and all are validated before the first one starts"
)


def check_point_count(over: Mapping[str, Sized], **others: int) -> None:
    """Raise InputError if a grid has too many points, given its values by key and the sizes of its other dimensions."""
    sizes = [*others.items(), *((key, len(values)) for key, values in over.items())]
    varied = [(name, size) for name, size in sizes if size > 1]
    SWEEP_POINT_LIMIT.check(math.prod(size for _, size in varied), " x ".join(name for name, _ in varied))


class MemoryNeed(NamedTuple):
    """Lower bounds on the bytes that a process needs on its host and on its GPU."""

    host: int
    gpu: int = 0


class Capacity(NamedTuple):
    """A memory that several actors may share.

    Attributes:
        key: distinguishes it from all others in the cluster.
        name: its name in messages.
        size: its size in bytes.
    """

    key: str
    name: str
    size: int


def machine_memory() -> int:
    """Return the memory available to this process in bytes: physical memory, or a lower container limit."""
    return min([os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"), *list_memory_limits()])


def count_cores() -> int:
    """Return the number of CPU cores available to this process: those it may run on, or a lower container quota."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return max(1, int(min([cores, *list_cpu_quotas()])))


def check_memory(needed: float, what: str, instead: str) -> None:
    """Raise InputError if ``needed`` bytes exceed the memory of this machine.

    Args:
        needed: lower bound on the required bytes.
        what: description of the input that needs the memory.
        instead: suggested alternative for the error message.
    """
    available = machine_memory()
    if needed > available:
        raise InputError(
            f"got {what}: this needs at least {format_size(needed)} of memory, but this machine has "
            f"{format_size(available)}; expected {instead}"
        )


def list_memory_limits() -> list[int]:
    """Return each memory limit that applies to this process, in bytes."""
    files = [folder / "memory.max" for folder in _iter_groups("")]
    files += [folder / "memory.limit_in_bytes" for folder in _iter_groups("memory")]
    return [limit for file in files for limit in _read_numbers(file)]


def list_cpu_quotas() -> list[float]:
    """Return each CPU quota that applies to this process, in cores."""
    pairs = [_read_numbers(folder / "cpu.max") for folder in _iter_groups("")]
    for folder in _iter_groups("cpu"):
        pairs.append(_read_numbers(folder / "cpu.cfs_quota_us") + _read_numbers(folder / "cpu.cfs_period_us"))
    return [pair[0] / pair[1] for pair in pairs if len(pair) == 2]


def _iter_groups(controller: str) -> Iterator[Path]:
    """Yield the folders of this process's group and of those that contain it. A container sees its own as the root."""
    yield CGROUP_ROOT / controller
    for line in _read_text(MEMBERSHIP_FILE).splitlines():
        _, controllers, group = line.split(":", 2)
        if controller in controllers.split(","):
            path = PurePosixPath(group.lstrip("/"))
            yield from (CGROUP_ROOT / controller / ancestor for ancestor in (path, *path.parents))


def _read_numbers(file: Path) -> list[int]:
    """Return the numbers in a file, leaving out ``max`` and ``-1``, which mean no limit."""
    return [int(word) for word in _read_text(file).split() if word.isdecimal()]


def _read_text(file: Path) -> str:
    try:
        return file.read_text("utf-8", "replace")
    except OSError:
        return ""
