"""The demo's Orth-Dion run in 16 bits, without periodic validation and diagnostics.

simdist run analysis/benchmarks/sides/demo_orth_dion.py --set steps=12
"""

from __future__ import annotations

from scenarios import bandwidth_vs_convergence
from simdist import Scenario
from simdist.scenario.overrides import override


def scenario() -> Scenario:
    changes = {
        "optimizer": bandwidth_vs_convergence.BEST["Orth-Dion (momentum)"],
        "evaluation.every": 0,
        "diagnostics.every": 0,
        "workload.validation_batches": 1,
    }
    return override(bandwidth_vs_convergence.scenario(), changes)
