"""Helpers for tests that build a ledger without a network."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from simdist._src.clock.communication.descriptors import CollectiveOp, StepOps
from simdist.communication.algorithms import Plan
from simdist.program import MeshShape


def one_plan(mesh: MeshShape, plan: Plan) -> Callable[[StepOps], Sequence[Sequence[Plan]]]:
    """Return a selector for ``Ledger`` that uses ``plan`` for every collective and group."""

    def choose(ops: StepOps) -> list[tuple[Plan, ...]]:
        collectives = [op for wave in ops for op in wave if isinstance(op, CollectiveOp)]
        return [(plan,) * (mesh.workers // mesh.size(op.axis)) for op in collectives]

    return choose
