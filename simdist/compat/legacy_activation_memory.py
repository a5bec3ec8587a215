"""The legacy ``Unit.activations`` element counts (release b096ffa), and their conversion to bytes for estimates."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import prod
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from simdist.workloads.workload import Footprint, Unit


@dataclass(frozen=True)
class Activations:
    """Sizes of the tensors that an FSDP unit saves for its backward pass, for one worker's batch.

    Attributes:
        numbers: floating-point elements saved inside the unit.
        inputs: elements of its input, which activation checkpointing keeps.
        bytes_besides: bytes of saved masks and indices.
    """

    numbers: float
    inputs: float
    bytes_besides: float = 0.0

    def times(self, count: float) -> Activations:
        """Return the activations of a batch ``count`` times as large."""
        return Activations(self.numbers * count, self.inputs * count, self.bytes_besides * count)


def derive_footprints(units: Sequence[Unit], itemsize: int, checkpointed: bool) -> list[Footprint] | None:
    """Convert FSDP units' legacy activation counts to bytes per forward segment; None if any unit lacks them."""
    from simdist.parallelism.pass_order import sequential_segments
    from simdist.workloads.workload import Footprint

    if any(unit.activations is None for unit in units):
        return None
    by_name = {unit.name: unit for unit in units}
    footprints = []
    for segment in sequential_segments(units):
        unit = by_name[segment.unit]
        inputs = unit.activations.inputs * itemsize
        total = inputs + unit.activations.numbers * itemsize + unit.activations.bytes_besides
        kept = inputs if checkpointed and not unit.root else total
        gradients = sum(prod(param.shape) for param in unit.params) * itemsize
        # The root has two segments; its memory is counted in the last.
        sizes = (total, kept, 0.0, total - kept + gradients, gradients) if segment.ends else (0.0,) * 5
        footprints.append(Footprint(*sizes))
    return footprints
