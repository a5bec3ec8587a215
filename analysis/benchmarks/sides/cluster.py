"""Time a job on hosts with throttled links, and count the bytes on these links. Needs root.

Each host is a network namespace without a route out, and runs :mod:`.cluster_host`.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from analysis.benchmarks.sides.report import report
from analysis.fidelity.real_links.links import Hosts

#: Jumbo frames, because the hosts have no CPU core to spare for the test bed's packets.
MTU = 9000


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("runner", choices=["ray", "gloo"])
    parser.add_argument("method", choices=["adamw", "recipe"])
    for name in ("hosts", "replicas", "shards", "rate", "steps"):
        parser.add_argument(name, type=int)
    parser.add_argument("model", help="width, depth, context and heads of the decoder")
    given = parser.parse_args()
    sent: list[int] = []
    with (
        tempfile.TemporaryDirectory() as folder,
        Hosts(given.hosts, given.rate, mtu=MTU, cold=False, priority=None) as hosts,
        ThreadPoolExecutor(1) as pool,
    ):
        script = Path(__file__).with_name("cluster_host.py")
        job = {**vars(given), "cpus": given.replicas * given.shards // given.hosts, "folder": folder}
        running = pool.submit(hosts.launch, script, [json.dumps(job)], timeout=550)
        # The job waits after each step until its mark is gone.
        mark = Path(folder, "mark")
        while wait([running], timeout=0.02).not_done:
            if mark.exists():
                sent.append(sum(hosts.tx_bytes()))
                mark.unlink()
        report(**running.result()[0], link_bytes=sent[-1] - sent[-2])


if __name__ == "__main__":
    main()
