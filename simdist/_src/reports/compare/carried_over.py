"""A method in its study beside the same method in a plan, and the changes that its token multiplier does not cover."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from simdist._src.runs.storage.labels import join_words
from simdist._src.worker.program.mesh_shape import AXES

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


class Layout(NamedTuple):
    """A mesh's settings, and the number of sites that each axis spans, if that is more than one."""

    mesh: Mapping[str, Any] = {}
    spans: Mapping[str, int] = {}


class CarriedOver(NamedTuple):
    """A method's study and plan. ``is_exact`` is whether its losses are independent of the mesh."""

    study: TrainingScale
    plan: TrainingScale
    is_exact: bool
    study_layout: Layout = Layout()
    plan_layout: Layout = Layout()

    def describe_layout(self) -> str:
        """Return what crosses the slow links, unless only replicas do in both the study and the plan."""
        studied = join_words([*self.study_layout.spans])
        planned = join_words([*self.plan_layout.spans])
        if {studied, planned} <= {"", "replicas"} or not (studied and planned):
            return ""
        if studied == planned:
            return f"the {planned} cross the slow link between sites, as in the study"
        sites = math.prod(self.study_layout.spans.values())
        return (
            f"the {planned} cross the slow link between sites, but in the study the {studied} did. That layout needs "
            f"--sites {sites}, no --set of the mesh's sizes, and enough memory"
        )

    def describe_changes(self) -> list[str]:
        """Return a phrase for each change after which the measured multiplier may be too low."""
        sizes = {"replicas": (self.study.replicas, self.plan.replicas)}
        for axis in self.study_layout.spans.keys() & self.plan_layout.spans.keys() - {"replicas"}:
            sizes[axis] = self.study_layout.mesh[axis], self.plan_layout.mesh[axis]
        changes = [
            f"mesh.{axis} is {now}, but was {before}"
            for axis, (before, now) in sorted(sizes.items())
            if now != before and not self.is_exact
        ]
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
