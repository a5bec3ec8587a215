"""Numerics fingerprint: the properties of a machine that affect the last bits of training results.

The kernels for matmuls, sums and exponentials depend on the processor, the torch build and the number of threads, and
each kernel rounds differently. Results are therefore bitwise deterministic only for one processor type and torch build.
Byte counts and simulated times do not depend on any of these.
"""

from __future__ import annotations

import hashlib
import platform
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

from simdist import __version__

#: A fingerprint as returned by :func:`get_fingerprint` or loaded from JSON.
NumericsFingerprint: TypeAlias = "Mapping[str, str | int]"

#: Keys of an :data:`NumericsFingerprint`, with their display names.
FINGERPRINT_TITLES = {
    "processor": "processor",
    "architecture": "architecture",
    "cpu_capability": "CPU capability of torch's kernels",
    "torch": "torch",
    "torch_build": "build of torch",
    "threads": "number of torch threads",
    "device": "GPU",
}
#: The keys that depend only on the machine, not on a run's settings.
MACHINE_TITLES = {key: title for key, title in FINGERPRINT_TITLES.items() if key not in ("threads", "device")}

#: Packages whose versions must match on all nodes of a run, with their display names.
VERSIONS = {"python": "Python", "simdist": "simdist", "torch": "torch", "numpy": "numpy"}

#: Maximum number of nodes that a message lists by name.
_MAX_LISTED = 4

_CPUINFO = Path("/proc/cpuinfo")


@dataclass(frozen=True)
class NodeInfo:
    """Description of a machine that computes part of a run, as reported by a process on that machine.

    Attributes:
        name: display name: IP address and host name on a cluster, otherwise the host name.
        versions: package versions by the keys of VERSIONS. Torch's omits the local tag, because ``+cpu`` and ``+cu126``
            builds are compatible.
        arithmetic: the properties that affect rounding, such as the processor and torch build.
    """

    name: str
    versions: Mapping[str, str]
    arithmetic: NumericsFingerprint


def get_versions() -> dict[str, str]:
    """Return the versions of Python and the imported packages, which may differ from the installed metadata."""
    import numpy
    import torch

    return {
        "python": platform.python_version(),
        "simdist": __version__,
        "torch": str(torch.__version__).partition("+")[0],
        "numpy": numpy.__version__,
    }


def describe_mismatches(reports: Sequence[tuple[str, Mapping[str, Any]]], titles: Mapping[str, str]) -> str:
    """Describe the values that differ between named machines, or return an empty string if all agree.

    >>> describe_mismatches([("a", {"torch": "2.9"}), ("b", {"torch": "2.13"}), ("c", {"torch": "2.9"})], VERSIONS)
    'torch 2.9 on a and c; torch 2.13 on b'
    """
    differing = [key for key in titles if len({report.get(key) for _, report in reports}) > 1]
    kinds: dict[str, dict[str, None]] = {}
    for name, report in reports:
        kinds.setdefault(", ".join(f"{titles[key]} {report.get(key, 'none')}" for key in differing), {})[name] = None
    return "; ".join(f"{kind} on {_join_names(list(names))}" for kind, names in kinds.items()) if differing else ""


def _join_names(names: Sequence[str]) -> str:
    more = [f"{len(names) - _MAX_LISTED} more"] if len(names) > _MAX_LISTED else []
    *first, last = [*names[:_MAX_LISTED], *more]
    return f"{', '.join(first)} and {last}" if first else last


def get_fingerprint() -> dict[str, str | int]:
    """Return the properties of this process that affect rounding, such as its processor and torch build.

    They are stored in ``environment.json`` and ``summary.json``. ``torch`` is the version including its local tag
    (``+cpu``), and ``torch_build`` is a hash prefix of torch's build configuration. ``device`` is present only if the
    process uses a GPU.
    """
    import torch

    build_config = [line for line in torch.__config__.show().splitlines() if "CPU capability usage" not in line]
    fingerprint: dict[str, str | int] = {
        "processor": get_processor_name(),
        "architecture": platform.machine(),
        "cpu_capability": torch.backends.cpu.get_cpu_capability(),
        "torch": str(torch.__version__),
        "torch_build": hashlib.sha256("\n".join(build_config).encode()).hexdigest()[:12],
        "threads": torch.get_num_threads(),
    }
    if torch.cuda.is_initialized():
        fingerprint["device"] = torch.cuda.get_device_name()
    return fingerprint


def get_processor_name(cpus: Path = _CPUINFO) -> str:
    """Return the name of this machine's processor, with its family and model numbers if available.

    Virtual machines shorten the name (``AMD EPYC``), so the numbers are needed to distinguish generations.

    Args:
        cpus: a file in the format of Linux's ``/proc/cpuinfo``; if it is missing, :mod:`platform` is used.
    """
    fields: dict[str, str] = {}
    with suppress(OSError), cpus.open(encoding="utf-8", errors="replace") as file:
        for line in file:
            key, _, value = line.partition(":")
            fields.setdefault(key.strip(), value.strip())
            if not line.strip():
                break  # the first processor is representative
    if "model name" in fields:
        numbers = [
            f"{word} {fields[key]}" for word, key in (("family", "cpu family"), ("model", "model")) if key in fields
        ]
        return fields["model name"] + (f" ({', '.join(numbers)})" if numbers else "")
    if "CPU part" in fields:  # 64-bit Arm
        return f"implementer {fields.get('CPU implementer', 'unknown')}, part {fields['CPU part']}"
    return platform.processor() or platform.machine()


def merge_fingerprints(found: Sequence[NumericsFingerprint]) -> dict[str, str | int]:
    """Merge several processes' hardware and torch build descriptions, joining differing values with "and"."""
    keys = dict.fromkeys(key for fingerprint in found for key in fingerprint)
    values = {key: list(dict.fromkeys(fingerprint[key] for fingerprint in found if key in fingerprint)) for key in keys}
    return {
        key: distinct[0] if len(distinct) == 1 else " and ".join(sorted(map(str, distinct)))
        for key, distinct in values.items()
    }


def diff_fingerprints(was: NumericsFingerprint, now: NumericsFingerprint) -> list[str]:
    """Describe each difference between two hardware and torch build descriptions, as ``processor was A, is B``."""
    missing = {"device": "none"}
    return [
        f"{title} was {was.get(key, missing.get(key, 'not recorded'))}, "
        f"is {now.get(key, missing.get(key, 'not recorded'))}"
        for key, title in FINGERPRINT_TITLES.items()
        if was.get(key) != now.get(key)
    ]
