"""The places of tensors that are saved, loaded or deep-copied, which torch does through their storages.

A file that a launch writes must open on a machine without a GPU, so its storages are those of the CPU. A GPU tensor has
a flag in its metadata instead, which torch ignores.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, UntypedStorage

from simdist._src.extras.launcher.placement import Place, get_mark, get_place, is_on_gpu, list_storages, set_mark
from simdist._src.extras.launcher.rank.cuda_device import CudaDevice, find_place

_FLAG = "simdist_on_gpu"


def redirect_storages(device: CudaDevice) -> None:
    """Make ``torch.save``, ``torch.load``, pickle and ``copy.deepcopy`` keep or map places as on a GPU."""
    _redirect_copies(device)
    _redirect_metadata(device)
    _redirect_locations(device)


def _redirect_copies(device: CudaDevice) -> None:
    def copy_to(storage: UntypedStorage, place: Place) -> UntypedStorage:
        copy = UntypedStorage(storage.nbytes(), device=storage.device)
        set_mark(copy, place)
        copy.copy_(storage)
        return copy

    def clone(storage: UntypedStorage) -> UntypedStorage:
        return copy_to(storage, Place.GPU if is_on_gpu(storage) else Place.HOST)

    def cpu(storage: UntypedStorage) -> UntypedStorage:
        return copy_to(storage, Place.HOST) if is_on_gpu(storage) else storage

    def cuda(storage: UntypedStorage, *args: Any, **kwargs: Any) -> UntypedStorage:
        device.use()
        return storage if is_on_gpu(storage) else copy_to(storage, Place.GPU)

    for method in (clone, cpu, cuda):
        setattr(UntypedStorage, method.__name__, method)


def _redirect_metadata(device: CudaDevice) -> None:
    utils: Any = torch._utils
    get_metadata = utils.get_tensor_metadata
    set_metadata = utils.set_tensor_metadata

    def get_with_place(x: Tensor) -> dict[str, bool]:
        metadata: dict[str, bool] = get_metadata(x)
        return {**metadata, _FLAG: True} if get_place(x).is_gpu else metadata

    def set_with_place(x: Tensor, metadata: dict[str, bool]) -> None:
        set_metadata(x, metadata)
        if device.used and metadata.get(_FLAG):
            for storage in list_storages((x,)):
                set_mark(storage, get_mark(storage) or Place.GPU)  # map_location takes precedence

    utils.get_tensor_metadata = get_with_place
    utils.set_tensor_metadata = set_with_place


def _redirect_locations(device: CudaDevice) -> None:
    serialization: Any = torch.serialization
    restore_default = serialization.default_restore_location
    get_restorer = serialization._get_restore_location

    def restore_on_cpu(storage: UntypedStorage, location: Any) -> Any:
        if find_place(location) is not Place.GPU:
            return restore_default(storage, location)
        device.use()
        set_mark(storage, Place.GPU)
        return storage

    def get_mapping_restorer(map_location: Any) -> Callable[[UntypedStorage, str], Any]:
        if find_place(map_location) is Place.GPU:
            map_location = "cuda"
        if callable(map_location):
            map_location = _mark_returned(map_location)
        restore = get_restorer(map_location)
        # This is where a tensor goes that was saved on the GPU.
        mapped = map_location
        if isinstance(map_location, dict):
            mapped = map_location.get(str(device.own)) or map_location.get("cuda:0")

        def restore_and_mark(storage: UntypedStorage, location: str) -> Any:
            if find_place(mapped) is Place.HOST:
                set_mark(storage, Place.HOST)
            return restore(storage, location)

        return restore_and_mark

    serialization.default_restore_location = restore_on_cpu
    serialization._get_restore_location = get_mapping_restorer


def _mark_returned(map_location: Callable[[Any, str], Any]) -> Callable[[Any, str], Any]:
    """Wrap a function such as ``lambda storage, location: storage``, whose result is in its final place."""

    def map_and_mark(storage: Any, location: str) -> Any:
        mapped = map_location(storage, location)
        if isinstance(mapped, UntypedStorage):
            set_mark(mapped, get_mark(mapped) or Place.HOST)
        return mapped

    return map_and_mark
