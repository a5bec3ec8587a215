"""How much simdist takes on: of what it makes an object for, and in bytes of this machine.

A number with a zero too many must be answered at once, not after the memory is full. So what a scenario asks for in
numbers is counted before it is made. The limits were measured: at them a user waits for minutes, on one core.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from simdist.errors import InputError
from simdist.units import format_size


class Limit(NamedTuple):
    """The most of something that is made one by one.

    Attributes:
        most: how many.
        things: what they are, for messages.
        why: what so many cost.
    """

    most: int
    things: str
    why: str

    def check(self, got: int, where: str) -> None:
        """Raise InputError for more; ``where`` is the key that asks for them, or what does."""
        if got > self.most:
            raise InputError(f"{where}: got {got:,} {self.things}; expected at most {self.most:,}, as {self.why}")


WORKERS = Limit(65_536, "workers", "a plan of so many takes half a minute, and a run far longer")
HOSTS = Limit(65_536, "hosts", "every one gets a node and routes, whether it is used or not")
LINKS = Limit(2_000_000, "links between nodes", "a full mesh of 1,000 hosts has half of that, and takes seconds")
THREADS = Limit(1024, "threads", "no machine has as many cores, and each takes memory")
TENSORS = Limit(100_000, "tensors of parameters", "Llama 3 405B has 1,137")
MICRO_BATCHES = Limit(10_000, "micro-batches in a step", "they are run one after the other")
PLANNED_STEPS = Limit(1000, "passes to plan (steps x accumulate)", "each takes a tenth of a second and all are alike")
FOLLOWED_STEPS = Limit(4096, "passes to plan (workers x steps x accumulate)", "workers that differ are followed singly")
POINTS = Limit(10_000, "combinations", "each is a run of its own, and all are checked before the first one starts")

#: where Linux says what a container may use: control groups version 2 and 1
_GROUPS = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


def machine_memory() -> int:
    """Return the bytes of memory that this process may use at most: the machine's, or its container's."""
    sizes = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    for file in _GROUPS:
        try:
            sizes.append(int(Path(file).read_text("ascii")))
        except (OSError, ValueError):  # no such group, or "max"
            continue
    return min(sizes)


def check_memory(needed: float, what: str, instead: str) -> None:
    """Raise InputError for what needs more memory than there is.

    Args:
        needed: bytes, at least.
        what: that needs them, and for what.
        instead: what to write.
    """
    there = machine_memory()
    if needed > there:
        raise InputError(
            f"got {what}: {format_size(needed)} of memory at least, where this machine has {format_size(there)}; "
            f"expected {instead}"
        )
