"""The demo's Orth-Dion run in 16 bits, without periodic validation and diagnostics.

simdist run analysis/benchmarks/sides/demo_orth_dion.py --set steps=12
"""

from __future__ import annotations

from scenarios import encoded_optimizers
from simdist import Scenario
from simdist._src.runs.scenario.overrides import override


def scenario() -> Scenario:
    changes = {
        "optimizer": encoded_optimizers.BEST["Orth-Dion (momentum)"],
        "engine.actors": 1,
        "evaluation.every": 0,
        "diagnostics.every": 0,
        "workload.validation_batches": 1,
    }
    return override(encoded_optimizers.scenario(), changes)
