"""Plan the scaling study's methods on H100s: ``python -m analysis.findings.scaling.real_size [--tables FOLDER]``.

Only the plans that ``real_size.csv`` lacks are made, so name an empty folder to repeat them. That table has the bytes
per worker and the planned seconds of a step, by mesh, form, overlap, ``compute.tf32`` and network. Nothing is trained.
"""

from __future__ import annotations

import argparse
from itertools import product
from pathlib import Path
from typing import Any

import simdist
from analysis.findings.ladder.train import read_rows
from analysis.findings.scaling import design
from analysis.findings.scaling.train import HERE, append_rows
from scenarios import scaling as script
from simdist import Scenario
from simdist._src.extras.planner.model_replacement import build_plan_points
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.extras.planner.retiming import retime_step
from simdist._src.extras.studies.real_size import carry_settings
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.sites import SiteLayout

MODEL = "llama3-8b"
#: One server per site.
SHARDS = 8
#: In Mbit/s for a whole site: a wide-area link, and one that is faster than a server's network cards.
BANDWIDTHS = (10_000, 10_000_000)
_CLUSTER = {
    "workload.context": 4096,
    "workload.batch": 1,
    "accumulate_sync": "shards",  # whole gradients would not fit beside the activations
    # Without limits on the bytes in flight, no method gains by having more connections, as in the toy.
    "network.wan_window": "1TB",
    # Rings, as in the toy. NCCL's own choice ignores distance, and would give trees only to the small messages.
    "network.collectives": "nccl(algorithm=ring,buffer=1TB)",
}


def build_scenario(method: str, form: str, sites: int, shards: int) -> Scenario:
    """Return a method of the toy on one replica per site, with the toy's number of sequences per step."""
    layout = SiteLayout(sites=sites, gpus_per_site=shards, link=f"{BANDWIDTHS[0]}Mbit/s,{design.LATENCIES[0]}")
    settings = {**_CLUSTER, "accumulate": design.GLOBAL_BATCH // (sites * shards), "mesh.one_hop": sites == 2}
    [cluster] = build_plan_points(MODEL, settings, {}, layout).values()
    toy = override(override(script.scenario(), script.METHODS[method]), design.FORMS[method][form])
    return vary_scenario(cluster, carry_settings(toy.to_dict(), cluster, batch_factor=1))


def plan_steps(scenario: Scenario) -> list[dict[str, Any]]:
    """Return the bytes per worker and the seconds of a step under each setting of the table."""
    estimate = simdist.plan(scenario)
    assert estimate.memory.fits()
    assert estimate.bottleneck_bytes_per_step is not None
    sent = {"bytes": sum(estimate.sent.values()), "slow_bytes": estimate.bottleneck_bytes_per_step / scenario.workers}
    rows = []
    for tf32, in_turn, latency, rate in product((False, True), (False, True), design.LATENCIES, BANDWIDTHS):
        link = {"network.latency": latency, "network.bandwidth": f"{rate}Mbit/s"}
        timed = override(estimate.scenario, {"compute.tf32": tf32, "overlap.in_turn": in_turn, **link})
        timing = {"tf32": tf32, "in_turn": in_turn, "latency": latency, "mbit": rate}
        rows.append({**sent, **timing, "seconds": retime_step(estimate, timed)})
    return rows


def main() -> None:
    """Make the plans that the table lacks."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tables", type=Path, default=HERE, help="the folder of the table")
    table = parser.parse_args().tables / "real_size.csv"
    table.parent.mkdir(parents=True, exist_ok=True)
    for sites, method in product(design.SIZES, design.FORMS):
        for form in design.FORMS[method]:
            key = {"method": method, "form": form, "sites": sites, "shards": SHARDS}
            if not read_rows(table, **key):
                append_rows(table, key, plan_steps(build_scenario(method, form, sites, SHARDS)))


if __name__ == "__main__":
    main()
