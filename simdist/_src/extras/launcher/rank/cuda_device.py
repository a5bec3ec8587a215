"""The GPU that a rank appears to have."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from simdist._src.extras.launcher.placement import Place
from simdist._src.extras.launcher.rank.context import RankContext

_Device = torch.device
#: The devices of tensors as torch's own code sees them. Both are the CPU, and only their identity tells them apart.
GPU_DEVICE = _Device("cpu")
HOST_DEVICE = _Device("cpu")
#: The same for the ``device_type`` of a mesh. Unlike a literal, this string is not interned.
GPU_TYPE = "".join(("c", "pu"))


def is_cuda(device: object) -> bool:
    """Return whether a ``device`` argument names a GPU, as ``"cuda:1"``, ``1`` or ``torch.device("cuda")`` do."""
    if type(device) is _Device:
        return device.type == "cuda"
    return type(device) is int or (isinstance(device, str) and device.partition(":")[0] == "cuda")


def find_place(device: object) -> Place | None:
    """Return the place that a ``device`` argument names, or None for any other value, such as the meta device."""
    if device is GPU_DEVICE or device is GPU_TYPE or is_cuda(device):
        return Place.GPU
    if type(device) is _Device:
        return Place.HOST if device.type == "cpu" else None
    return Place.HOST if isinstance(device, str) and device.partition(":")[0] == "cpu" else None


def get_internal_device(place: Place) -> torch.device:
    """Return the device that stands for ``place`` in torch's own code."""
    return GPU_DEVICE if place.is_gpu else HOST_DEVICE


def create_device(*args: Any, **kwargs: Any) -> torch.device:
    """Construct a ``torch.device`` as on a machine with GPUs, where a bare index names one."""
    if len(args) == 1 and type(args[0]) is int and not kwargs:
        return _Device("cuda", args[0])
    device = _Device(*args, **kwargs)
    if args and device == HOST_DEVICE:
        return get_internal_device(find_place(args[0]) or Place.HOST)
    return device


class CudaDevice:
    """The CUDA state of a rank.

    Attributes:
        count: The number of devices, which is that of the node's ranks.
        index: The current device.
        own: The device that GPU tensors report. A rank has one GPU, whichever indices the script names.
        on_first_use: Installs the replacements that would change the behavior of a script for CPUs.
        on_use: Called whenever the script names a CUDA device or NCCL.
    """

    def __init__(self, context: RankContext) -> None:
        self._context = context
        self._is_selected = False
        self.count = context.spec.workers_per_node or context.spec.workers
        self.index = 0
        self.own = _Device("cuda", 0)
        self.on_first_use: list[Callable[[], None]] = []
        self.on_use: list[Callable[[], None]] = []

    @property
    def used(self) -> bool:
        """Whether the script has named a CUDA device or NCCL."""
        return self._context.uses_cuda

    def use(self) -> None:
        """Note that the script uses CUDA."""
        if not self.used:
            self._context.uses_cuda = True
            for install in self.on_first_use:
                install()
        for notify in self.on_use:
            notify()

    def translate(self, device: Any) -> Any:
        """Return :data:`GPU_DEVICE` for a CUDA device, and any other value as it is."""
        if not is_cuda(device):
            return device
        self.use()
        if not self._is_selected and (named := create_device(device)).index is not None:
            self.own = named
        return GPU_DEVICE

    def translate_type(self, device_type: Any) -> Any:
        """Return :data:`GPU_TYPE` for ``"cuda"``, and any other value as it is."""
        if not is_cuda(device_type):
            return device_type
        self.use()
        return GPU_TYPE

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
            self.own = _Device("cuda", index)
            self._is_selected = True

    @contextmanager
    def selecting(self, device: Any) -> Iterator[None]:
        """Make ``device`` the current one within the block."""
        previous = (self.index, self.own, self._is_selected)
        self.select(device)
        try:
            yield
        finally:
            self.index, self.own, self._is_selected = previous

    def wait_for_stream(self) -> None:
        """Block the host until the current stream has finished, as a copy to host memory does."""
        if self._context.hub.is_main_thread:  # the work of other threads is not recorded
            self._context.recorder.block_host(self._context.recorder.mark())
