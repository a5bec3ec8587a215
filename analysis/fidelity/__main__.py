"""Run all fidelity comparisons: ``python -m analysis.fidelity [--measure]`` or ``make fidelity``.

By default, predictions are compared with the committed measurements. ``--measure`` first takes missing measurements,
which needs root and python3-simgrid. Exits with status 1 if a case misses its target and is not a known exception.
"""

from __future__ import annotations

import csv
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).parent
PARTS = (
    *("simgrid", "real_links", "far_links", "training", "overlap", "crossover", "sharded_jobs", "streaming_jobs"),
    *("nccl_tests", "nccl_tests.calibrated"),
    *("gpu_runs.plain_loop", "throughputs", "published", "published_runs", "local_updates", "pipelines"),
    "tensor_parallel",
)
#: Maximum relative error allowed for payloads of 256 KiB and above.
WORST = 0.10
#: Known exceptions: (experiment, operation, hosts, payload or method, Mbit/s) -> cause.
KNOWN = {
    ("real_links", "broadcast", "8", "256 KiB", "500"): "three copies of a dozen pieces each share a link unevenly",
    ("real_links", "all_gather", "4", "256 KiB", "500"): "4 ms long, at 96% CPU utilization",
    ("real_links", "all_gather", "3", "256 KiB", "500"): "4 ms long, at 67% CPU utilization",
    (
        "real_links",
        "all_reduce",
        "2",
        "256 KiB",
        "500",
    ): "5 ms long; the per-message overhead includes call startup",
    ("training", "step", "4", "fsdp", "500"): "CPU-bound: gloo's per-byte cost is not in the compute profile",
    ("launched", "step", "4", "fsdp", "500"): "the same case, predicted by simdist launch from the same profile",
}
Case = tuple[str, str, str, str, str]


def main() -> int:
    missed = False
    for part in PARTS:
        print(f"\n== {part} ==", flush=True)
        options = [] if part == "crossover" else sys.argv[1:]  # its series are complete
        done = subprocess.run([sys.executable, "-m", f"analysis.fidelity.{part}", *options], check=False)
        if done.returncode not in (0, 1):
            return done.returncode
        # far_links has its own list of known exceptions.
        missed = missed or (part == "far_links" and done.returncode == 1)
    found = {**_collectives(), **_steps("training"), **_steps("launched")}
    beyond = {case: error for case, error in found.items() if abs(error) > WORST}
    print(f"\n== worst cases: {len(beyond)} of {len(found)} beyond {WORST:.0%} ==")
    for case, error in sorted(beyond.items(), key=lambda item: -abs(item[1])):
        print(f"  {error:+.1%} {' '.join(case)} Mbit/s: {KNOWN.get(case, 'NOT KNOWN')}")
    return 1 if missed or beyond.keys() - KNOWN.keys() else 0


def _collectives() -> dict[Case, float]:
    with (HERE / "real_links" / "data" / "real_links.csv").open(encoding="ascii", newline="") as file:
        return {
            (
                "real_links",
                row["op"],
                row["members"],
                f"{int(row['payload_bytes']) // 1024} KiB",
                str(int(row["rate_bits"]) // 10**6),
            ): float(row["error"])
            for row in csv.DictReader(file)
            if int(row["payload_bytes"]) >= 256 * 1024
        }


def _steps(table: str) -> dict[Case, float]:
    with (HERE / "training" / f"{table}.csv").open(encoding="utf-8", newline="") as file:
        return {
            (table, "step", row["hosts"], row["method"], row["Mbit/s"]): float(row["error"].rstrip("%")) / 100
            for row in csv.DictReader(file)
        }


if __name__ == "__main__":
    sys.exit(main())
