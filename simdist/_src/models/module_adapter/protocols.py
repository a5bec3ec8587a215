"""Protocols for the settings and the data source that :class:`~.module_task.ModuleTask` requires.

The settings are documented in :class:`simdist.workloads.ModuleWorkload`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from simdist._src.models.data.index_sampler import IndexSampler
from simdist._src.models.data.shards import DataShards
from simdist._src.models.module_adapter.fused_weights import SplitSetting
from simdist._src.models.partition import Partition
from simdist._src.worker.program.weight_layout import RoleSetting


class ModuleSettings(Protocol):
    """Settings that control how a user's module is called, partitioned into FSDP units and evaluated."""

    @property
    def model(self) -> str: ...
    @property
    def loss(self) -> str | None: ...
    @property
    def target(self) -> str | None: ...
    @property
    def metrics(self) -> str | None: ...
    @property
    def batch(self) -> int: ...
    @property
    def repeat(self) -> bool: ...
    @property
    def joins(self) -> bool: ...
    @property
    def units(self) -> tuple[str, ...] | None: ...
    @property
    def roles(self) -> Mapping[str, RoleSetting]: ...
    @property
    def split(self) -> Mapping[str, SplitSetting]: ...
    @property
    def trace_layouts(self) -> bool: ...
    @property
    def unreached(self) -> tuple[str, ...] | None: ...
    @property
    def changing(self) -> tuple[str, ...]: ...


class BatchSource(Protocol):
    """Source of training and validation batches, such as a wrapper around the user's dataset.

    Attributes:
        examples: Number of training examples.
        sampler: The order of the training examples, or None without data.
        validation: Fixed validation batches.
        notes: Messages for the user.
        may_vary: Whether batches can differ in shape.
    """

    @property
    def examples(self) -> int | None: ...
    @property
    def sampler(self) -> IndexSampler | None: ...
    @property
    def validation(self) -> Sequence[Any]: ...
    @property
    def may_vary(self) -> bool: ...
    @property
    def notes(self) -> tuple[str, ...]: ...

    def batch(self, slot: int, step: int) -> Any:
        """Return training batch number ``slot`` (one per worker and micro-batch) of ``step``."""

    def split_data(self, partition: Partition, count: int, target: str | None) -> DataShards:
        """Divide the training data into ``count`` shards. ``target`` is the key of the label, if known."""

    def sha256(self) -> str:
        """Return the SHA-256 of all data."""
