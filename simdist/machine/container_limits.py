"""The CPU and memory limits of this process's control group, as a container or a batch scheduler sets them on Linux."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path, PurePosixPath

CGROUP_ROOT = Path("/sys/fs/cgroup")
#: Has one line ``ID:CONTROLLERS:GROUP`` per hierarchy. That of cgroup v2 names no controller.
MEMBERSHIP_FILE = Path("/proc/self/cgroup")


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
