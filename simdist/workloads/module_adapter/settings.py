"""What :class:`simdist.workloads.module.ModuleTask` asks of a workload: how to treat its module, and batches for it.

The settings are described in :class:`simdist.workloads.ModuleWorkload`, which has them all.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from simdist.workloads.module_adapter.layout import RoleSetting


class ModuleSettings(Protocol):
    """How a module is called, cut and judged; ``model`` and ``loss`` are named in messages, too."""

    @property
    def model(self) -> str: ...
    @property
    def loss(self) -> str | None: ...
    @property
    def target(self) -> str | None: ...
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
    def split(self) -> Mapping[str, int]: ...
    @property
    def unreached(self) -> tuple[str, ...] | None: ...
    @property
    def changing(self) -> tuple[str, ...]: ...


class Batches(Protocol):
    """Batches to train on and to judge with; :class:`simdist.workloads.data.datasets.Data` are those of a dataset.

    Attributes:
        examples: how many there are to train on.
        validation: fixed batches.
        notes: lines for the user.
    """

    @property
    def examples(self) -> int | None: ...
    @property
    def validation(self) -> Sequence[Any]: ...
    @property
    def notes(self) -> tuple[str, ...]: ...

    def batch(self, slot: int, step: int) -> Any:
        """Return the batch of a slot of a step."""

    def sha256(self) -> str:
        """Return the hash of all data."""
