"""The allocator of actors that stream: the jemalloc that Ray ships.

A streamed step allocates and frees every unit several times. glibc either maps each buffer again, so that page faults
take half of the step, or fragments its heap beyond the size of the whole model.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

#: One arena for all threads. Freed pages stay, and large ones may be split for any request.
_OPTIONS = "narenas:1,oversize_threshold:0,dirty_decay_ms:-1,lg_extent_max_active_fit:64"


def locate_library() -> Path:
    """Return the path at which this node's Ray has jemalloc, if it does."""
    import ray

    return Path(ray.__file__).parent / "core" / "libjemalloc.so"


def find_preload_variables() -> dict[str, str]:
    """Return the environment variables with which a new process on this node uses jemalloc.

    There are none if the library does not work here, or if the user preloads another, which may be an allocator.
    """
    library = locate_library()
    if not library.is_file() or os.environ.get("LD_PRELOAD", "") not in ("", str(library)):
        return {}
    variables = {"LD_PRELOAD": str(library), "MALLOC_CONF": os.environ.get("MALLOC_CONF") or _OPTIONS}
    # The library aborts if it was built for another page size, and the loader only warns if it cannot load it.
    command = [sys.executable, "-I", "-S", "-c", ""]
    trial = subprocess.run(command, env=os.environ | variables, capture_output=True, check=False)
    return {} if trial.returncode or trial.stderr else variables
