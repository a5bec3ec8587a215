"""Draw the figures of the example results: python -m analysis.gallery (20 CPU minutes)."""

from __future__ import annotations

import argparse
from pathlib import Path

import simdist
from analysis.attacker_share import report_accuracy
from scenarios.encoded_optimizers import NETWORKS
from scenarios.federated_uplink import UPLOADS

ROOT = Path(__file__).parents[1]
#: a scenario with a ``sweep()``, and the figure that answers its question
SHOWN = {
    "encoded_optimizers": "time_vs_bandwidth",
    "local_steps": "loss_vs_time",
    "wan_regions": "time_split",
    "robust": "loss_vs_steps",
    "gossip_graphs": "loss_vs_time",
    "federated_uplink": "time_vs_bandwidth",
    "sfprompt": "loss_vs_time",
    "fedbr": "loss_vs_steps",
    "fedimpro": "loss_vs_steps",
}
#: the rates at which a scenario is retimed for its figure
BANDWIDTHS = {"encoded_optimizers": NETWORKS["network.bandwidth"], "federated_uplink": UPLOADS}


def main() -> None:
    """Train any missing runs and draw the figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("runs/gallery"), help="a folder for the runs")
    out = parser.parse_args().out
    for name, figure in SHOWN.items():
        runs = simdist.sweep(ROOT / "scenarios" / f"{name}.py", out=out / name)
        if name in BANDWIDTHS:
            runs.retime(bandwidth=BANDWIDTHS[name])
        axes = getattr(runs.plot, figure)()
        axes.figure.savefig(ROOT / "docs" / "images" / f"{name}.png", dpi=110)
    report_accuracy(out / "attacker_share")


if __name__ == "__main__":
    main()
