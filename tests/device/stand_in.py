"""A stand-in for a GPU, which computes with the CPU's kernels and rejects mixed devices as CUDA does.

It also rejects CPU generators, ``Tensor.numpy()``, indexing of uint16 to uint64 tensors and, if deterministic
algorithms are required, some operators that have none on CUDA. Attention under ``vmap`` fails, as its backward pass
does on CUDA. It does not reproduce CUDA's rounding, memory, speed or random streams, and it has no ``torch.cuda``
functions, fused kernels, LSTM cells or sparse tensors.

A backend cannot be unregistered, so call :func:`install` only in a process that serves the device tests alone.
"""

import ctypes
import hashlib
import os
import subprocess
import types
import warnings
from contextlib import nullcontext
from functools import cache
from pathlib import Path
from typing import NamedTuple

import torch

NAME = "standin"
COMPILER = os.environ.get("CXX", "g++")

_SOURCE = Path(__file__).with_suffix(".cpp")
_CACHE = Path(__file__).parents[2] / "build" / "stand_in"


class Transfers(NamedTuple):
    """Counts of the operations that make the host wait for the device (``reads``) and of copies to the device."""

    reads: int
    writes: int
    bytes_written: int


def build_library():
    """Compile the backend, once per version of its source and of torch, and return the path of the library."""
    root = Path(torch.__file__).parent
    digest = hashlib.sha256(_SOURCE.read_bytes() + f"{torch.__version__} {root}".encode()).hexdigest()
    library = _CACHE / f"{digest[:16]}.so"
    if not library.exists():
        _CACHE.mkdir(parents=True, exist_ok=True)
        unfinished = library.with_suffix(f".{os.getpid()}")  # another test process may be compiling too
        abi = f"-D_GLIBCXX_USE_CXX11_ABI={int(torch.compiled_with_cxx11_abi())}"
        flags = ["-std=c++20", "-O1", "-shared", "-fPIC", abi]
        against_torch = ["-isystem", root / "include", "-L", root / "lib", "-lc10", "-ltorch_cpu"]
        subprocess.run([COMPILER, *flags, _SOURCE, "-o", unfinished, *against_torch], check=True)
        unfinished.replace(library)
    return library


@cache
def _load_library():
    library = ctypes.CDLL(str(build_library()))
    library.get_counter.restype = ctypes.c_int64
    return library


def _make_device_module():
    """Return the counterpart of ``torch.cuda``. Random operators draw from the CPU's default generator."""
    module = types.ModuleType(f"torch.{NAME}")
    vars(module).update(
        is_available=lambda: True,
        is_initialized=lambda: True,
        device_count=lambda: 1,
        current_device=lambda: 0,
        device=lambda index: nullcontext(),
        _is_in_bad_fork=lambda: False,
        manual_seed_all=lambda seed: None,
        get_rng_state=lambda device=None: torch.get_rng_state(),
        set_rng_state=lambda state, device=None: torch.set_rng_state(state),
        synchronize=lambda: None,
        reset_peak_memory_stats=lambda: None,
        max_memory_allocated=lambda: 0,
        get_amp_supported_dtype=lambda: [torch.float16, torch.bfloat16],
    )
    return module


def _reject_mapped_attention(*args, **kwargs):
    raise RuntimeError("LSE is not correctly aligned: under vmap, the device keeps no log-sum-exp")


_OVERRIDES = torch.library.Library("aten", "IMPL")


def install():
    """Register the device with torch, and make ``engine.device: cuda`` select it in this process."""
    from simdist._src.runs import builders

    torch.utils.rename_privateuse1_backend(NAME)
    torch._register_device_module(NAME, _make_device_module())
    _load_library().register_backend()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns that a kernel is replaced
        _OVERRIDES.impl("scaled_dot_product_attention", _reject_mapped_attention, "FuncTorchVmapMode")
    builders.select_device = lambda scenario: torch.device(scenario.engine.device.replace("cuda", NAME))


def count_transfers():
    """Return the transfers since this process started."""
    return Transfers(*map(_load_library().get_counter, range(len(Transfers._fields))))
