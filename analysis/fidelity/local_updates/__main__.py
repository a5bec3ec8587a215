"""Compare ``simdist plan`` with public DiLoCo and local SGD runs on throttled links, and write ``errors.csv``.

The model and network settings are those of ``published_runs/diloco_measured.yaml``. The only measured input is the time
of a local step in the unthrottled runs, which sets ``compute.mfu``. No throttled run informs the prediction.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from typing import Any

import pandas as pd

from analysis.fidelity.local_updates.extract import MEASURED
from analysis.fidelity.published.__main__ import format_table
from analysis.fidelity.published_runs.__main__ import summary
from analysis.fidelity.published_runs.pricing import fit
from analysis.fidelity.published_runs.rows import tables
from simdist._src.clock.timing.lockstep_clock import LockstepClock
from simdist._src.extras.planner.core import plan
from simdist._src.runs.scenario.loading import override
from simdist._src.runs.timing_builders import build_step_simulator

ERRORS = MEASURED.with_name("errors.csv")
#: A round of two steps has both kinds of step, whose durations do not depend on the length of the round.
SCHEDULES: dict[str, dict[str, Any]] = {
    "diloco": {"name": "diloco", "every": 2},
    "localsgd": {"name": "diloco", "every": 2, "outer": {"name": "sgd", "lr": 1.0}},
}


def predict(method: str, local_seconds: float, rates: Sequence[int]) -> Iterator[dict[str, Any]]:
    """Yield the milliseconds of a local step and of a synchronization at each rate in Mbit/s."""
    source = next(table for table in tables() if table.title.startswith("diloco-measured"))
    changes = {"schedule": SCHEDULES[method], "steps": 2, "overlap.policy": "none", "wire.grads": "fp32"}
    planned = plan(override(source.runs[1].scenario(), changes))
    mfu = fit(planned, local_seconds, {})
    for rate in rates:
        scenario = override(planned.scenario, {"compute.mfu": mfu, "network.bandwidth": f"{rate}Mbit/s"})
        clock = LockstepClock(build_step_simulator(scenario))
        first, second = (clock.advance(ops).simulated_seconds * 1e3 for ops in planned.ops)
        yield {"method": method, "mbit_per_s": rate, "planned_local_ms": first, "planned_sync_ms": second - 2 * first}


def compare() -> pd.DataFrame:
    """Return the signed relative errors of each throttled configuration, against the median of its repeats."""
    runs = pd.read_csv(MEASURED)
    local_seconds = runs[runs.mbit_per_s == 0].local_ms.median() / 1e3
    keys = ["method", "every", "mbit_per_s"]
    cases = runs[runs.mbit_per_s > 0].groupby(keys, as_index=False).median()
    rates = sorted({*cases.mbit_per_s})
    cases = cases.merge(pd.DataFrame(row for method in SCHEDULES for row in predict(method, local_seconds, rates)))
    cases["planned_step_ms"] = cases.planned_local_ms + cases.planned_sync_ms * cases.syncs / cases.steps
    for kind in ("sync", "step"):
        cases[f"{kind}_error"] = cases[f"planned_{kind}_ms"] / cases[f"{kind}_ms"] - 1
    return cases[[*keys, "sync_ms", "planned_sync_ms", "sync_error", "step_ms", "planned_step_ms", "step_error"]]


def tabulate(cases: pd.DataFrame) -> Iterator[Sequence[str]]:
    """Yield the median absolute error and the worst error of subsets of the configurations."""
    yield "Subset", "Cases", "Synchronization", "Mean step"
    subsets = {
        "All": cases,
        **{f"{rate} Mbit/s": rows for rate, rows in cases.groupby("mbit_per_s")},
        **{f"H = {every}": rows for every, rows in cases.groupby("every")},
    }
    for name, rows in subsets.items():
        yield name, str(len(rows)), summary([*rows.sync_error]), summary([*rows.step_error])


def main() -> None:
    """Write every error and print the summary."""
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.local_updates", description=__doc__)
    parser.add_argument("--measure", action="store_true", help="no effect; accepted for make fidelity-measure")
    parser.parse_args()
    errors = compare()
    errors.to_csv(ERRORS, index=False, float_format="%.4f")
    print(format_table(tabulate(errors)))


if __name__ == "__main__":
    main()
