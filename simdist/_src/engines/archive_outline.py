"""Loading of some of the tensors of a stored ``torch.save`` archive, without reading the others."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import PurePosixPath
from typing import Any

import torch
from torch import Tensor, UntypedStorage
from torch.utils._pytree import tree_leaves, tree_map_only

from simdist._src.base.files.block_files import StoredBlock, locate_records


class ArchiveOutline:
    """The contents of an archive, with tensors that are allocated but not yet read, and so take no physical memory.

    Attributes:
        plain: The archive's plain data, from which the caller selects what it needs.

    Raises:
        RuntimeError, ValueError: Among others, if the archive is not ``torch.save`` output with only plain data.
    """

    def __init__(self, block: StoredBlock) -> None:
        self._block = block
        storages: list[tuple[UntypedStorage, str]] = []

        def note(storage: Any, saved_from: str) -> Any:
            if storage.nbytes():
                storages.append((storage, saved_from))
            return storage

        with block.open(skips_parts=True) as file:
            with torch.serialization.skip_data():
                self.plain: Any = torch.load(file, map_location=note, weights_only=True)
            paths = {PurePosixPath(name): record for name, record in locate_records(file).items()}
        # torch numbers the storages in the order in which it meets them, when it saves as when it loads.
        records = {int(path.name): record for path, record in paths.items() if path.parent.name == "data" and record}
        #: By its address, each storage with its bytes in the archive and the device from which it was saved.
        self._sources: dict[int, tuple[UntypedStorage, range, str]] = {}
        for (storage, saved_from), number in zip(storages, sorted(records), strict=True):
            if storage.nbytes() != len(records[number]):
                raise ValueError(f"record {number} has another size than its tensor")
            self._sources[storage.data_ptr()] = storage, records[number], saved_from

    def list_parts(self, selected: Any) -> set[str]:
        """Return the parts of the block that hold the tensors in ``selected``, which is taken from :attr:`plain`."""
        return self._block.list_parts(record for _, record, _ in self._list_sources(selected))

    def read(
        self, selected: Any, place: Callable[[UntypedStorage, str], UntypedStorage], known: dict[str, memoryview]
    ) -> Any:
        """Return ``selected`` with the values of its tensors.

        Args:
            place: As ``map_location`` of ``torch.load``.
            known: See :meth:`StoredBlock.read_records`.
        """
        sources = self._list_sources(selected)
        self._block.read_records({record.start: _view_bytes(storage) for storage, record, _ in sources}, known)
        placed = {storage.data_ptr(): place(storage, saved_from) for storage, _, saved_from in sources}

        def move(x: Tensor) -> Tensor:
            storage = placed.get(x.untyped_storage().data_ptr())
            if storage is None or storage.device == x.device:
                return x
            return x.new_empty(0, device=storage.device).set_(storage, x.storage_offset(), x.shape, x.stride())

        return tree_map_only(Tensor, move, selected)

    def _list_sources(self, selected: Any) -> list[tuple[UntypedStorage, range, str]]:
        addresses = {x.untyped_storage().data_ptr() for x in tree_leaves(selected) if isinstance(x, Tensor)}
        return [source for address, source in self._sources.items() if address in addresses]


def _view_bytes(storage: UntypedStorage) -> memoryview:
    return torch.empty(0, dtype=torch.uint8).set_(storage).numpy().data
