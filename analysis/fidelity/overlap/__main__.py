"""Compare steps of ``simdist.optim`` on throttled links with the dataflow policy. ``--measure`` first measures them.

Writes ``errors.csv``. The exit status is 1 if the target is missed, 2 if this machine cannot throttle links, and 3 if a
measurement fails.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

import pandas as pd

import simdist
from analysis.fidelity.far_links.predict import SWITCH
from analysis.fidelity.overlap.cases import BATCH, HOSTS, METHODS, MTU, PROFILED_LINK, ROLES, TARGET, Link
from analysis.fidelity.overlap.measure import HERE, STEPS_FILE, measure
from analysis.fidelity.real_links.predict import FRAME_BYTES, HEADER_BYTES
from analysis.fidelity.training import predict as training
from simdist._src.base.errors import InputError, RunError
from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.runs.scenario.overrides import override

ERRORS_FILE = HERE / "errors.csv"
_KEYS = ["method", "buckets", "rate", "delay"]


def predict(method: str, buckets: int, link: Link, profile: Mapping[str, float]) -> tuple[float, float]:
    """Return a case's simulated seconds per step, and the bytes that a host sends in it, with headers.

    Args:
        profile: The CPU seconds of ``forward``, ``backward`` and ``optimizer``.
    """
    latency = (link.delay + SWITCH) / 2 if link.delay else 0.0
    scenario = training.scenario("ddp", HOSTS, training.network(link.rate, HOSTS) | {"latency": latency, "mtu": MTU})
    with TemporaryDirectory() as folder:
        file = Path(folder) / "profile.yaml"
        times = {**profile, "optimizer": {METHODS[method]["optimizer"]["name"]: profile["optimizer"]}}
        file.write_text(dump_yaml(times), "utf-8")
        changes = {
            **METHODS[method],
            "steps": 1,
            "workload.batch": BATCH,
            "workload.roles": ROLES,
            "mesh.one_hop": True,
            "network.collectives": "gloo",
            "overlap": {"policy": "dataflow", "buckets": buckets},
            "compute.profile": str(file),
        }
        plan = simdist.plan(override(scenario, changes))
        return plan.step_seconds, sum(plan.sent.values()) * (MTU + FRAME_BYTES) / (MTU - HEADER_BYTES)


def tabulate_errors() -> pd.DataFrame:
    """Return a row for each case, with the means over its launches and the signed relative errors.

    The machine's speed drifts, so each launch is predicted with the CPU time of its own passes. That of the optimizer
    includes the handling of packets, so it comes from the fast link, in proportion to the passes.
    """
    launches = pd.read_csv(STEPS_FILE)
    launches["passes"] = launches.forward + launches.backward
    is_profile = launches.rate == PROFILED_LINK.rate
    totals = launches[is_profile].groupby(["method", "buckets"]).sum()
    predictions = []
    for one in launches[~is_profile].itertuples():
        optimizer = one.passes * (totals.optimizer / totals.passes)[one.method, one.buckets]
        profile = {"forward": one.forward, "backward": one.backward, "optimizer": float(optimizer)}
        predictions.append(predict(one.method, one.buckets, Link(one.rate, one.delay), profile))
    cases = launches.loc[~is_profile, [*_KEYS, "seconds", "tx_bytes", "skew"]]
    cases[["simulated", "simulated_bytes"]] = predictions
    cases = cases.groupby(_KEYS).mean().reset_index()
    return cases.assign(
        error=cases.simulated / cases.seconds - 1,
        byte_error=cases.simulated_bytes / cases.tx_bytes - 1,
    )


def main() -> int:
    """Measure if asked to, and print and save the comparison."""
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.overlap", description=__doc__)
    parser.add_argument("--measure", action="store_true", help="measure, unless steps.csv exists (root, 5 minutes)")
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
