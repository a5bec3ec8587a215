"""Fit the constants of ``cpu-core`` to measured updates, and print their errors on the fitted and held-out jobs."""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
import pandas as pd
from scipy.optimize import least_squares

from analysis.fidelity.cpu_updates.cases import FITTED, HELD_OUT, Case, build_methods
from analysis.fidelity.cpu_updates.measure import measure_case
from analysis.fidelity.cpu_updates.predict import RecordedJob
from simdist._src.clock.timing.compute.device_specs import devices
from simdist._src.clock.timing.compute.eager_costs import EagerCosts

MEASURED = Path(__file__).with_name("measured.csv")


def main() -> None:
    """Measure the jobs if asked to, and print the comparison."""
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.cpu_updates", description=__doc__)
    parser.add_argument("--measure", action="store_true", help="first run all jobs again (six minutes on idle cores)")
    if parser.parse_args().measure:
        pd.concat(map(measure_case, FITTED + HELD_OUT)).to_csv(MEASURED, index=False, float_format="%.4g")
    jobs = pd.read_csv(MEASURED, index_col=[*Case._fields, "method"])
    recorded = [RecordedJob(build_methods(Case(*case))[method]) for *case, method in jobs.index]
    passes = np.array([job.pass_seconds for job in recorded])
    is_fitted = jobs.index.droplevel("method").isin(FITTED)
    slowness = (jobs.passes / passes)[is_fitted].median()
    measured = np.column_stack([jobs["update"], jobs["update"] + jobs.buckets])

    def estimate_updates(costs: EagerCosts | None) -> np.ndarray:
        return np.array([job.estimate_update(costs) for job in recorded])

    def compute_residuals(logs: np.ndarray) -> np.ndarray:
        residuals = np.log(slowness * estimate_updates(EagerCosts(*np.exp(logs))) / measured)[is_fitted]
        return np.extract(~np.isnan(residuals), residuals)

    call, factor = np.exp(least_squares(compute_residuals, np.log([1e-4, 1.0])).x)
    print(f"The passes take {slowness:.2f} times their estimate. Fitted: {1e6 * call:.0f} us per call, {factor:.1f}x.")
    seconds = {"measured": measured}
    for name, costs in {"fused kernels": None, "cpu-core": devices.get("cpu-core").eager}.items():
        seconds[name] = slowness * estimate_updates(costs)
        for series, chosen in {"fitted": is_fitted, "held out": ~is_fitted}.items():
            errors = np.nanmedian(abs(seconds[name] / measured - 1)[chosen], axis=0)
            print(f"{name}, {series}: median error {errors[0]:.0%}, with buckets {errors[1]:.0%}")
    tables = {name: pd.DataFrame(own, jobs.index, ["update", "with buckets"]) for name, own in seconds.items()}
    tables["measured"]["passes"] = jobs.passes
    tables["cpu-core"]["passes"] = slowness * passes
    print(f"Milliseconds:\n{(1e3 * pd.concat(tables, axis=1)[~is_fitted]).round(1).to_string()}")


if __name__ == "__main__":
    main()
