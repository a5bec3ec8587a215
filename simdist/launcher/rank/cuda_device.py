"""The GPU that a rank appears to have."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from simdist.launcher.rank.context import RankContext

_Device = torch.device
_CPU = _Device("cpu")
#: What ``torch.device("cpu")`` returns. Its identity tells it from a tensor's ``device``, which stands for the GPU.
_HOST = _Device("cpu")


def is_cuda(device: object) -> bool:
    """Return whether a ``device`` argument names a GPU, as ``"cuda:1"``, ``1`` or ``torch.device("cuda")`` do."""
    if type(device) is _Device:
        return device.type == "cuda"
    return type(device) is int or (isinstance(device, str) and device.partition(":")[0] == "cuda")


def is_host(device: object) -> bool:
    """Return whether a ``device`` argument is the CPU by name, rather than the device of another tensor."""
    return device is _HOST or (isinstance(device, str) and device == "cpu")


def create_device(*args: Any, **kwargs: Any) -> torch.device:
    """Construct a ``torch.device`` as on a machine with GPUs, where a bare index names one."""
    if len(args) == 1 and not kwargs:
        if type(args[0]) is int:
            return _Device("cuda", args[0])
        if is_host(args[0]):
            return _HOST
    return _Device(*args, **kwargs)


@dataclass(frozen=True)
class DeviceProperties:
    """The result of ``torch.cuda.get_device_properties``, which does not depend on the simulated device.

    The figures are those of an A100, for which scripts choose bfloat16 but no kernels of later architectures.
    """

    name: str = "simdist CPU"
    major: int = 8
    minor: int = 0
    total_memory: int = 80 * 2**30
    multi_processor_count: int = 108
    max_threads_per_multi_processor: int = 2048
    warp_size: int = 32


class CudaDevice:
    """The CUDA state of a rank.

    Attributes:
        count: The number of devices, which is that of the node's ranks.
        index: The current device.
        used: Whether the script has named a CUDA device or NCCL.
        on_first_use: Installs the replacements that would change the behavior of a script for CPUs.
    """

    def __init__(self, context: RankContext) -> None:
        self._recorder = context.recorder
        self.count, self.index, self.used = context.spec.workers_per_node or context.spec.workers, 0, False
        self.on_first_use: list[Callable[[], None]] = []

    def use(self) -> None:
        """Note that the script uses CUDA."""
        if not self.used:
            self.used = True
            for install in self.on_first_use:
                install()

    def translate(self, device: Any) -> Any:
        """Return the CPU for a CUDA device, and any other value as it is."""
        if not is_cuda(device):
            return device
        self.use()
        return _CPU

    def translate_type(self, device_type: Any) -> Any:
        """Return ``"cpu"`` for ``"cuda"``, and any other value as it is."""
        return str(self.translate(device_type)) if is_cuda(device_type) else device_type

    def select(self, device: Any) -> None:
        """Make ``device`` the current one. The CPU, None and negative indices change nothing.

        Raises:
            RuntimeError: if the node has no such device.
        """
        self.use()
        index = device if device is None or isinstance(device, int) else _Device(device).index
        if index is not None and index >= self.count:
            raise RuntimeError(f"got the device {device!r}; expected an index below {self.count}, such as LOCAL_RANK")
        if index is not None and index >= 0:
            self.index = index

    def wait_for_stream(self) -> None:
        """Block the host until the current stream has finished, as a copy to host memory does."""
        self._recorder.block_host(self._recorder.mark())
