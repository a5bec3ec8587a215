"""Detection of out-of-memory errors, and advice for reducing memory use."""

from __future__ import annotations

import errno
import sys

#: Torch's CPU allocator raises a plain RuntimeError with this text.
_CPU_ALLOCATOR = "can't allocate memory"


def is_out_of_memory(error: BaseException | None) -> bool:
    """Return whether an exception is an out-of-memory error from Python, NumPy, Arrow, torch or the OS.

    >>> is_out_of_memory(MemoryError()), is_out_of_memory(ValueError("memory"))
    (True, False)
    """
    torch = sys.modules.get("torch")  # if torch is not imported, it cannot have raised the error
    if isinstance(error, MemoryError) or (torch is not None and isinstance(error, torch.OutOfMemoryError)):
        return True
    if isinstance(error, OSError):
        return error.errno == errno.ENOMEM
    return isinstance(error, RuntimeError) and _CPU_ALLOCATOR in str(error)


def format_failed_allocation(error: BaseException | None) -> str:
    """Return the allocator's description of the failed allocation as `` (...)``, or an empty string.

    >>> format_failed_allocation(MemoryError()), format_failed_allocation(MemoryError("Unable to allocate 8.0 TiB"))
    ('', ' (Unable to allocate 8.0 TiB)')
    """
    text = str(error or "").strip().partition("\n")[0]
    at = text.find("DefaultCPUAllocator")  # skip the location in torch's source code
    text = text[max(at, 0) :].removeprefix("DefaultCPUAllocator: ").partition(" Error code ")[0].rstrip(" .")
    return f" ({text})" if text else ""


def format_memory_advice(stacked: bool, chunk: int | None, processes: int) -> str:
    """Return advice on settings that reduce memory use, to append to an error message.

    Args:
        stacked: whether workers are vectorized by stacking their tensors.
        chunk: ``engine.chunk``, the number of workers whose gradients are computed at a time.
        processes: number of processes that host workers.

    >>> format_memory_advice(True, 64, 1)
    'try engine.chunk below 64, a smaller workload.batch or model'
    """
    if not stacked:
        remedies = ["engine.name 'stacked' (with Ray: engine.block 'stacked'), which stores shared tensors only once"]
    elif chunk is None:
        remedies = ["a small engine.chunk, such as 1"]
    elif chunk > 1:
        remedies = [f"engine.chunk below {chunk}"]
    else:
        remedies = []
    remedies.append("a smaller workload.batch or model")
    if processes > 1:
        remedies.append(
            f"fewer engine.actors per machine (now {processes} in total; each is a process with a copy of the data)"
        )
    return f"try {', '.join(remedies)}"
