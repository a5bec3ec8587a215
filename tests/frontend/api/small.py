"""A minimal shared scenario: two workers and a few validation losses."""

from __future__ import annotations

from typing import Any

from simdist import EvaluationSettings, MeshSettings, Scenario
from simdist.network import Star
from simdist.optimizers import AdamW
from simdist.workloads import ByteGPT


def scenario(**changes: Any) -> Scenario:
    """Return the scenario with the given sections replaced."""
    return Scenario(
        **{
            "name": "small",
            "steps": 6,
            "workload": ByteGPT(width=16, depth=1, heads=2, context=16, batch=2),
            "mesh": MeshSettings(shards=2),
            "optimizer": AdamW(lr=0.01),
            "network": Star(bandwidth="10Mbit/s"),
            "evaluation": EvaluationSettings(every=2),
            **changes,
        }
    )
