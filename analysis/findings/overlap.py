"""Step times of the main job when communication overlaps compute, as in FSDP2.

    python -m analysis.findings.overlap    # a quarter of a minute; writes large/overlapped.csv

Step time does not depend on the loss, so two steps of each method are enough.
"""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

import pandas as pd

import simdist
from analysis.findings import studies
from simdist.results.io.run_reader import get_bandwidth
from simdist.scenario.loading import override

SHORT = {"steps": 2, "evaluation.every": 0, "lr_schedule.warmup": 1}


def simulate_steps(*policies: str) -> pd.DataFrame:
    """Return seconds until the second step of each method, under each policy at each bandwidth of the slow link."""
    study, rows = studies.large(), []
    networks = {"bandwidth": study.networks["network.bandwidth"]}
    with TemporaryDirectory() as folder:
        for method, keys in study.methods.items():
            run = simdist.run(override(study.base, {**keys, **SHORT}), Path(folder) / method, progress=False)
            rows += [
                {
                    "policy": policy,
                    "method": method,
                    "bandwidth": f"{get_bandwidth(one.record.conditions):.0f}",
                    "step": 2,
                    "seconds": one.steps["simulated_seconds"].iloc[-1],
                }
                for policy in policies
                for one in simdist.retime(run, {"overlap.policy": policy}, **networks)
            ]
    return pd.DataFrame(rows)


if __name__ == "__main__":
    simulate_steps("fsdp").drop(columns="policy").to_csv(
        studies.HERE / "large" / "overlapped.csv", index=False, float_format="%.6g"
    )
