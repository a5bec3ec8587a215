"""Train replicas whose states all differ, and report the checkpoint's size and the driver's peak memory.

``cluster`` needs root. Its hosts share no folder, so the checkpoint passes through the driver, and one of them is lost.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from pathlib import Path
from typing import Any

from analysis.benchmarks.sides.report import peak_rss_bytes, report

HOSTS = 4
RATE = 10**10
SAVED_STEP = 3
#: The file whose creation ends the last host.
LOSS_FILE = "lose"


def train(replicas: int, width: int, out: Path, address: str | None = None, loss: Path | None = None) -> dict[str, Any]:
    """Train inline or on the cluster at ``address``, and create the file ``loss`` one step after the checkpoint."""
    import simdist

    settings = {
        "steps": SAVED_STEP + 2,
        "evaluation": {"every": 0},
        "workload": {"name": "byte_gpt", "width": width, "depth": 2, "context": 8, "batch": 1, "validation_batches": 1},
        "mesh": {"replicas": replicas},
        "optimizer": {"name": "adamw", "lr": 0.001},
        "schedule": {"name": "diloco", "every": SAVED_STEP + 2},
        "checkpoint": {"every": SAVED_STEP},
        "engine": {"name": "ray" if address else "inline", "threads": 1},
    }

    def lose_host(row: Any) -> None:
        if loss is not None and row["step"] > SAVED_STEP:
            loss.touch()

    run = simdist.run(simdist.Scenario.from_dict(settings), out, ray_address=address, on_step=lose_host, progress=False)
    if loss is not None and not run.summary.get("recoveries"):
        raise RuntimeError("the run ended before it noticed the lost host")
    return {
        "losses": run.steps.train_loss.tolist(),
        "params_sha256": run.summary["params_sha256"],
        "checkpoint_bytes": sum(path.stat().st_size for path in out.glob("checkpoints/*/*")),
        "peak_rss_bytes": peak_rss_bytes(),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("runner", choices=["cluster", "inline"])
    parser.add_argument("replicas", type=int)
    parser.add_argument("width", type=int)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        if given.runner == "inline":
            report(**train(given.replicas, given.width, Path(folder, "run")))
            return
        from analysis.fidelity.real_links.links import Hosts

        job = {**vars(given), "runner": "large_state", "hosts": HOSTS, "cpus": 1, "folder": folder}
        with Hosts(HOSTS, RATE, mtu=9000, cold=False, priority=None) as hosts:
            report(**hosts.launch(Path(__file__).with_name("cluster_host.py"), [json.dumps(job)], timeout=1100)[0])


if __name__ == "__main__":
    main()
