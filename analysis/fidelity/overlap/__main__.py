"""Compare steps of ``simdist.optim`` on throttled links with the dataflow policy. ``--measure`` first measures them.

Writes ``errors.csv``. The exit status is 1 if the target is missed, 2 if this machine cannot throttle links, and 3 if a
measurement fails.
"""

from __future__ import annotations

import argparse
import sys

import pandas as pd

import simdist
from analysis.fidelity.far_links.predict import SWITCH
from analysis.fidelity.overlap.cases import BATCH, HOSTS, METHODS, ROLES, TARGET, Link
from analysis.fidelity.overlap.measure import HERE, STEPS_FILE, get_profile_file, measure
from analysis.fidelity.real_links.predict import FRAME_BYTES, HEADER_BYTES, MTU
from analysis.fidelity.training import predict as training
from simdist.errors import InputError, RunError
from simdist.scenario.overrides import override

ERRORS_FILE = HERE / "errors.csv"


def predict(method: str, buckets: int, link: Link) -> tuple[float, float]:
    """Return a case's simulated seconds per step, and the bytes that a host sends in it, with headers."""
    network = training.network(link.rate, HOSTS) | {"latency": (link.delay + SWITCH) / 2 if link.delay else 0.0}
    changes = {
        **METHODS[method],
        "steps": 1,
        "workload.batch": BATCH,
        "workload.roles": ROLES,
        "mesh.one_hop": True,
        "overlap": {"policy": "dataflow", "buckets": buckets},
        "compute.profile": str(get_profile_file(method, buckets)),
    }
    plan = simdist.plan(override(training.scenario("ddp", HOSTS, network), changes))
    return plan.step_seconds, sum(plan.sent.values()) * (MTU + FRAME_BYTES) / (MTU - HEADER_BYTES)


def tabulate_errors() -> pd.DataFrame:
    """Return a row for each case, with the mean over its launches and the signed relative errors."""
    launches = pd.read_csv(STEPS_FILE).groupby(["method", "buckets", "rate", "delay"], sort=True)
    cases = launches.mean().assign(spread=launches.seconds.max() / launches.seconds.min() - 1).reset_index()
    predictions = [predict(case.method, case.buckets, Link(case.rate, case.delay)) for case in cases.itertuples()]
    cases[["simulated", "simulated_bytes"]] = predictions
    return cases.assign(
        error=cases.simulated / cases.seconds - 1, byte_error=cases.simulated_bytes / cases.tx_bytes - 1
    )


def main() -> int:
    """Measure if asked to, and print and save the comparison."""
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.overlap", description=__doc__)
    parser.add_argument(
        "--measure", action="store_true", help="measure, unless data/ has the results (root, 5 minutes)"
    )
    try:
        if parser.parse_args().measure:
            measure()
    except (InputError, RunError) as error:
        print(error, file=sys.stderr)
        return 2 if isinstance(error, InputError) else 3
    cases = tabulate_errors()
    cases.to_csv(ERRORS_FILE, index=False, float_format="%.4g")
    errors = cases.error.abs()
    print(cases.to_string(index=False, float_format="%.4g"))
    print(f"median |error| {errors.median():.1%}, worst {errors.max():.1%} (target {TARGET:.0%})")
    return int(errors.max() > TARGET)


if __name__ == "__main__":
    sys.exit(main())
