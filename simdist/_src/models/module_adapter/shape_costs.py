"""The FLOPs of a module for batches of different shapes, such as those padded to their longest example."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_leaves

from simdist._src.base.errors import InputError
from simdist._src.models.module_adapter.fsdp_units import MeasuredUnits
from simdist._src.models.module_adapter.probe import NUM_PROBE_BATCHES
from simdist._src.models.module_adapter.protocols import BatchSource
from simdist._src.worker.program.forward_segment import CostScales

Shapes = tuple[tuple[int, ...], ...]

#: Number of batches among which one is sought to represent a shape.
_SEARCHED_BATCHES = 256
_NOTE = (
    "batches differ in shape; in lockstep, each step is timed by its slowest replica, which overstates the compute of "
    "local updates (engine.lockstep=false times each worker's own batches); plans use sample batches"
)


def _list_shapes(batch: Any) -> Shapes:
    return tuple(tuple(x.shape) for x in tree_leaves(batch) if isinstance(x, Tensor))


class ShapeCosts:
    """Counts FLOPs once per shape.

    FLOPs may also depend on values. A shape is therefore measured on its first batch in a fixed sequence, not on the
    first that this process meets, which differs between engines and after a resume.

    Args:
        measure: Counts the mean FLOPs of some batches with the initial parameters.
        samples: Number of batches that represent the module's passes.
        on_shapes: Whether ``measure`` sees no values, so that any batch represents its shape.
        joins: The setting ``workload.joins``, which needs equal shapes.

    Attributes:
        reference: The costs of the first batches, to which all others are relative.
        unequal: Whether the first batches differ in shape.
    """

    def __init__(
        self,
        data: BatchSource,
        measure: Callable[[Sequence[Any]], MeasuredUnits],
        samples: int,
        *,
        on_shapes: bool,
        joins: bool,
    ) -> None:
        self._data, self._measure, self._on_shapes, self._joins = data, measure, on_shapes, joins
        batches = [data.batch(slot, 1) for slot in range(NUM_PROBE_BATCHES if data.may_vary else samples)]
        shapes = [_list_shapes(batch) for batch in batches]
        self.unequal = len(set(shapes)) > 1
        samples = 1 if self.unequal and on_shapes else samples
        self.reference = measure(batches[:samples])
        self._scales: dict[Shapes, CostScales] = {shapes[0]: {}} if len(set(shapes[:samples])) == 1 else {}
        self._slots: dict[Shapes, int] = {}
        self._unsearched = iter(range(_SEARCHED_BATCHES))
        if self.unequal:
            self._reject_joins()
            notes = [note for note in self.reference.notes if not note.startswith("batches differ in cost")]
            self.reference = self.reference._replace(notes=(*notes, _NOTE))

    def scale(self, batch: Any) -> CostScales:
        """Return the FLOPs of a batch relative to :attr:`reference`."""
        shapes = _list_shapes(batch)
        if shapes not in self._scales:
            self._reject_joins()
            representative = batch if self._on_shapes else self._find_batch(shapes)
            if representative is None:
                return self._compare(batch)
            self._scales[shapes] = self._compare(representative)
        return self._scales[shapes]

    def _find_batch(self, shapes: Shapes) -> Any:
        while shapes not in self._slots:
            if (slot := next(self._unsearched, None)) is None:
                return None
            self._slots.setdefault(_list_shapes(self._data.batch(slot, 1)), slot)
        return self._data.batch(self._slots[shapes], 1)

    def _compare(self, batch: Any) -> CostScales:
        called = {unit.name: unit for unit in self._measure([batch]).units if unit.calls}
        units, scales = self.reference.units, {}
        for unit in units:
            # A unit that this pass happened to skip, as under LayerDrop, follows the others.
            basis = [unit] if unit.name in called else [other for other in units if other.name in called]
            scales[unit.name] = (
                sum(called[x.name].forward_flops for x in basis) / (sum(x.forward_flops for x in basis) or 1),
                sum(called[x.name].backward_flops for x in basis) / (sum(x.backward_flops for x in basis) or 1),
            )
        return scales

    def _reject_joins(self) -> None:
        if self._joins:
            raise InputError(
                "workload.joins: got true with batches of unequal shapes, which cannot be concatenated; expected false"
            )
