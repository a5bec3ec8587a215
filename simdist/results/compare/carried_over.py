"""A method in its study beside the same method in a plan, and the changes that its token multiplier does not cover."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from simdist.program.mesh_shape import AXES

#: A compression ratio may grow by this factor. A plan's bf16 doubles it, and smaller embeddings and scales add to that.
RATIO_TOLERANCE = 3.0


class TrainingScale(NamedTuple):
    """How a method trains to the baseline's loss. What a run does not record is None.

    Attributes:
        batch: the global batch, in tokens or examples.
        rounds: the cycles of the schedule, such as DiLoCo's outer steps.
        compression: see :func:`measure_compression`.
    """

    parameters: int | None
    batch: float | None
    steps: float | None
    rounds: float | None
    replicas: int
    compression: float | None


class CarriedOver(NamedTuple):
    """A method's study and plan. ``is_exact`` is whether its losses are independent of the number of replicas."""

    study: TrainingScale
    plan: TrainingScale
    is_exact: bool

    def describe_changes(self) -> list[str]:
        """Return a phrase for each change after which the measured multiplier may be too low."""
        changes = []
        if self.study.replicas != self.plan.replicas and not self.is_exact:
            changes.append(f"mesh.replicas is {self.plan.replicas}, but was {self.study.replicas}")
        measured = self.study.compression
        planned = self.plan.compression
        # A ratio below 1 is that of a dtype that is wider than 16 bits.
        if measured and planned and planned > RATIO_TOLERANCE * max(measured, 1.0):
            changes.append(f"the compression ratio is {planned:,.1f}, but was {measured:,.1f}")
        return changes


def measure_compression(
    sent: Mapping[Any, float], parameters: int | None, replicas: int, workers: int, skipped: Collection[str] = ()
) -> float | None:
    """Return the bytes of a 16-bit all-reduce of the model, over a step's bytes between replicas, if there are any.

    Args:
        sent: the ledger's mean bytes per worker and step, by (purpose, mesh axis). Messages have no axis, and count.
        skipped: the purposes that do not count.
    """
    own = workers * sum(
        size
        for (purpose, axis), size in sent.items()
        if purpose not in skipped and "replicas" in AXES.get(axis, AXES["workers"])
    )
    dense = 2 * (replicas - 1) * 2 * (parameters or 0)
    return dense / own if dense and own else None
