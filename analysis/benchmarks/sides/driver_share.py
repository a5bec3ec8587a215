"""Measure the CPU time of the process that runs a study: ``driver_share cluster|alone SCRATCH [OPTION ...]``."""

from __future__ import annotations

import hashlib
import json
import os
import resource
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

from analysis.benchmarks.case import ROOT
from simdist._src.engines.ray.embedded import bind_to_loopback
from simdist._src.engines.ray.isolation import disable_api_server, ensure_auth_token
from simdist._src.engines.ray.monitoring import skip_monitoring


@contextmanager
def start_node() -> Iterator[str]:
    """Yield the address of a Ray node on the loopback interface."""
    from ray.cluster_utils import Cluster

    ensure_auth_token()
    node = {"num_cpus": 2, "object_store_memory": 2**28, "include_dashboard": False}
    with bind_to_loopback(), disable_api_server(), skip_monitoring():
        make: Any = Cluster
        cluster = make(initialize_head=True, head_node_args=node)
        try:
            yield cluster.address
        finally:
            cluster.shutdown()


def count_child_seconds() -> float:
    """Return the CPU seconds of the children that have ended, with those of their own. The node still runs."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def run_study(address: str | None, options: list[str]) -> dict[str, Any]:
    """Return the driver's CPU seconds, the final losses, and a hash of the parameters and the figures."""
    place = f"--ray-address={address}" if address else "--parallel=1"
    command = [sys.executable, str(ROOT / "scenarios" / "scaling.py"), "--quick", "--out=study", place, *options]
    before = count_child_seconds()
    subprocess.run(command, stdout=sys.stderr, check=True)
    seconds = count_child_seconds() - before
    summaries = [json.loads(file.read_bytes()) for file in sorted(Path("study").rglob("runs/*/summary.json"))]
    digest = hashlib.sha256("".join(summary["params_sha256"] for summary in summaries).encode())
    for file in sorted(Path("study").rglob("figures/*.png")):
        digest.update(file.read_bytes())
    losses = [summary["final_val_loss"] for summary in summaries]
    return {"driver_cpu_seconds": seconds, "losses": losses, "params_sha256": digest.hexdigest()}


if __name__ == "__main__":
    side, scratch, *options = sys.argv[1:]
    os.environ["PYTHONPATH"] = str(ROOT)
    os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
    os.chdir(scratch)
    with start_node() if side == "cluster" else nullcontext() as address:
        print(json.dumps(run_study(address, options)))
