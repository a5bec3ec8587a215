"""Print the trials behind the learning rates and the outer momentum of a planned study's toy.

python -m analysis.search.tune_toy
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from typing import Any

import simdist
from analysis.search.grid import SHAPE, describe_base
from simdist.planner.contenders import describe_toy_method
from simdist.planner.families import FAMILIES, Knobs, Setting

STEPS = 600
SEED = 100
#: Optimizers that average exactly have the same losses on one replica, which is faster.
ONE_REPLICA = {"mesh.replicas": 1, "workload.batch": 8}
FLOAT32: dict[str, Any] = {"wire": {}}


def train(family: str, knobs: Knobs, changes: Mapping[str, Any]) -> float:
    """Train one trial, and print and return its final loss."""
    setting = Setting(next(one for one in FAMILIES if one.label == family), knobs)
    settings = {**describe_toy_method(setting, SHAPE), **FLOAT32, **changes, "seed": SEED}
    run = simdist.run(simdist.Scenario.from_dict(describe_base(STEPS)), settings=settings, progress=False)
    loss = float(run.summary["final_val_loss"])
    print(f"{setting.name} {dict(changes)}: {loss:.4f}", flush=True)
    return loss


def search_rate(family: str, knobs: Knobs, start: float, changes: Mapping[str, Any], key: str = "optimizer.lr") -> None:
    """Try rates at factors of two around ``start``, until the best is at no edge."""
    losses: dict[float, float] = {}
    rates = [start / 2, start, 2 * start]
    while rates:
        losses |= {rate: train(family, knobs, {**changes, key: rate}) for rate in rates}
        best = min(losses, key=losses.__getitem__)
        rates = [rate for rate in (best / 2, 2 * best) if rate not in losses]


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    search_rate("AdamW", Knobs(), 0.005, ONE_REPLICA)
    search_rate("Muon", Knobs(), 0.01, ONE_REPLICA)
    search_rate("Orth-Dion", Knobs(rank=1 / 4), 0.02, ONE_REPLICA)
    search_rate("DeMo", Knobs(k=32), 0.002, {})
    search_rate("SparseLoCo", Knobs(every=8), 1.0, {}, "schedule.outer.lr")
    for family in ("Streaming Muon", "MuLoCo"):
        for momentum in (0.3, 0.6, 0.9):
            train(family, Knobs(every=6, bits=2), {"schedule.outer.momentum": momentum})


if __name__ == "__main__":
    main()
