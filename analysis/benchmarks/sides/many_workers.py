"""Train a model of 140,000 parameters on a large mesh, and print the peak memory.

python -m analysis.benchmarks.sides.many_workers FOLDER REPLICAS SHARDS METHOD...
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import simdist

ADAMW = {"name": "adamw", "lr": 0.01}
MUON = {"name": "muon", "lr": 0.02, "auxiliary": ADAMW}
METHODS: dict[str, dict[str, Any]] = {
    "AdamW": {"optimizer": ADAMW},
    "Muon": {"optimizer": MUON},
    "Orth-Dion": {"optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 16, "auxiliary": ADAMW}},
    "MuLoCo": {"optimizer": MUON, "schedule": {"name": "muloco", "every": 2}},
}
BASE = {
    "steps": 4,
    "evaluation": {"every": 0},
    "workload": {"name": "byte_gpt", "width": 64, "depth": 2, "context": 8, "batch": 1, "validation_batches": 1},
    "compute": {"device": "cpu-core"},
    "overlap": {"policy": "dataflow", "buckets": 8},
    "engine": {"name": "stacked"},
}


def main(folder: str, replicas: str, shards: str, *methods: str) -> None:
    mesh = {"replicas": int(replicas), "shards": int(shards)}
    for method in methods:
        scenario = simdist.Scenario.from_dict({**BASE, **METHODS[method], "mesh": mesh})
        run = simdist.run(scenario, Path(folder, method), progress=False)
        print(json.dumps({"peak_rss_bytes": run.summary["peak_rss_bytes"]}))


if __name__ == "__main__":
    main(*sys.argv[1:])
