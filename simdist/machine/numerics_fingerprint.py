"""The arithmetic of a machine: all on which the last bits of trained numbers depend, besides scenario and seed.

Kernels of matrix products, sums and exponentials are chosen by the processor, by what torch was built with and for, and
by the number of threads. Each choice rounds in its own way. So equal bits are promised on one kind of processor and one
torch build; ledgers and simulated seconds do not depend on any of it.
"""

from __future__ import annotations

import hashlib
import platform
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

from simdist import __version__

#: what :func:`arithmetic` returns, as JSON holds it
Arithmetic: TypeAlias = "Mapping[str, str | int]"

#: keys of an :data:`Arithmetic`, and what they are called in messages
TITLES = {
    "processor": "processor",
    "architecture": "architecture",
    "cpu_capability": "CPU capability of torch's kernels",
    "torch": "torch",
    "torch_build": "build of torch",
    "threads": "number of torch threads",
    "device": "GPU",
}
#: of these, what a machine has whatever a run asks of it
OF_MACHINE = {key: title for key, title in TITLES.items() if key not in ("threads", "device")}

#: what must be of one version wherever a part of a run is computed, and what it is called in messages
VERSIONS = {"python": "Python", "simdist": "simdist", "torch": "torch", "numpy": "numpy"}

#: nodes that a message names before it only counts them
_NAMED = 4

_CPUS = Path("/proc/cpuinfo")


@dataclass(frozen=True)
class Node:
    """A machine that computes a part of a run, as a process on it says.

    Attributes:
        name: for people: address and host name on a cluster, else the host name.
        versions: by the keys of VERSIONS; torch's without its local tag, as ``+cpu`` and ``+cu126`` work together.
        arithmetic: of the process.
    """

    name: str
    versions: Mapping[str, str]
    arithmetic: Arithmetic


def versions() -> dict[str, str]:
    """Return the versions of what runs in this process (not those that a package's files claim)."""
    import numpy
    import torch

    return {
        "python": platform.python_version(),
        "simdist": __version__,
        "torch": str(torch.__version__).partition("+")[0],
        "numpy": numpy.__version__,
    }


def told_apart(said: Sequence[tuple[str, Mapping[str, Any]]], titles: Mapping[str, str]) -> str:
    """Return in words who says what, where they differ; empty where they do not.

    >>> told_apart([("a", {"torch": "2.9"}), ("b", {"torch": "2.13"}), ("c", {"torch": "2.9"})], VERSIONS)
    'torch 2.9 on a and c; torch 2.13 on b'
    """
    unlike = [key for key in titles if len({each.get(key) for _, each in said}) > 1]
    kinds: dict[str, dict[str, None]] = {}
    for name, each in said:
        kinds.setdefault(", ".join(f"{titles[key]} {each.get(key, 'none')}" for key in unlike), {})[name] = None
    return "; ".join(f"{kind} on {_listed(list(names))}" for kind, names in kinds.items()) if unlike else ""


def _listed(names: Sequence[str]) -> str:
    more = [f"{len(names) - _NAMED} more"] if len(names) > _NAMED else []
    *first, last = [*names[:_NAMED], *more]
    return f"{', '.join(first)} and {last}" if first else last


def arithmetic() -> dict[str, str | int]:
    """Return the arithmetic of this process, as ``environment.json`` and ``summary.json`` have it.

    ``torch`` is the version with its local tag (``+cpu``), ``torch_build`` the start of a hash of what torch was built
    with; ``device`` is there where the process computes on a GPU.
    """
    import torch

    built = [line for line in torch.__config__.show().splitlines() if "CPU capability usage" not in line]
    found: dict[str, str | int] = {
        "processor": processor(),
        "architecture": platform.machine(),
        "cpu_capability": torch.backends.cpu.get_cpu_capability(),
        "torch": str(torch.__version__),
        "torch_build": hashlib.sha256("\n".join(built).encode()).hexdigest()[:12],
        "threads": torch.get_num_threads(),
    }
    if torch.cuda.is_initialized():
        found["device"] = torch.cuda.get_device_name()
    return found


def processor(cpus: Path = _CPUS) -> str:
    """Return the model of this machine's processor, with its family and model numbers where it has any.

    Virtual machines shorten the name (``AMD EPYC``); the numbers tell one generation from the next.

    Args:
        cpus: a file like Linux' ``/proc/cpuinfo``; where there is none, :mod:`platform` is asked.
    """
    told: dict[str, str] = {}
    try:
        with cpus.open(encoding="utf-8", errors="replace") as file:
            for line in file:
                key, _, value = line.partition(":")
                told.setdefault(key.strip(), value.strip())
                if not line.strip():
                    break  # the other processors are like the first
    except OSError:
        pass
    if "model name" in told:
        numbers = [f"{word} {told[key]}" for word, key in (("family", "cpu family"), ("model", "model")) if key in told]
        return told["model name"] + (f" ({', '.join(numbers)})" if numbers else "")
    if "CPU part" in told:  # 64-bit Arm
        return f"implementer {told.get('CPU implementer', 'unknown')}, part {told['CPU part']}"
    return platform.processor() or platform.machine()


def merged(found: Sequence[Arithmetic]) -> dict[str, str | int]:
    """Return the arithmetic of several processes as one; where they differ, all values joined by "and"."""
    keys = dict.fromkeys(key for one in found for key in one)
    values = {key: list(dict.fromkeys(one[key] for one in found if key in one)) for key in keys}
    return {key: some[0] if len(some) == 1 else " and ".join(sorted(map(str, some))) for key, some in values.items()}


def differences(was: Arithmetic, now: Arithmetic) -> list[str]:
    """Return in words what differs: ``processor was A, is B``; empty where the bits are the same."""
    missing = {"device": "none"}
    return [
        f"{title} was {was.get(key, missing.get(key, 'not recorded'))}, "
        f"is {now.get(key, missing.get(key, 'not recorded'))}"
        for key, title in TITLES.items()
        if was.get(key) != now.get(key)
    ]
