"""Regression tests that compare small runs of every kind with recorded results.

``pytest tests/history --rewrite-history`` overwrites the records. Use it only for an intended change in bytes, times or
parameters, and give the reason in the commit message. Bytes and times must match on every machine; parameter hashes are
compared only if the numerics fingerprint matches the recorded one.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from simdist._src.base.machine.numerics_fingerprint import diff_fingerprints, get_fingerprint
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario

RECORDS = Path(__file__).parent
TEXT = "the quick brown fox jumps over the lazy dog, and nobody minds. " * 60
GPT = {"name": "byte_gpt", "width": 16, "depth": 1, "heads": 2, "context": 16, "batch": 2, "validation_batches": 2}
TEACHER = {"name": "teacher", "rows": 9, "columns": 8, "matrices": 3, "heterogeneity": 0.1}
HOUSEHOLDER = {"left_factor": "householder"}
MUON = {"name": "muon", "lr": 0.02, "ns_dtype": "same"}
ORTH_DION = {"name": "orth_dion", "lr": 0.02, "rank": 4, **HOUSEHOLDER}
FSDP, HSDP, DDP = {"shards": 4}, {"replicas": 2, "shards": 2}, {"replicas": 3}
ACTORS = {"name": "ray", "actors": 2}

#: name -> settings that are not the defaults; together they reach every engine, layout and way of making bytes fewer
RUNS: dict[str, dict[str, Any]] = {
    "fsdp": {"mesh": FSDP, "optimizer": ORTH_DION},
    "fsdp-ray": {"mesh": FSDP, "optimizer": ORTH_DION, "engine": ACTORS},
    "fsdp-stacked": {"mesh": FSDP, "optimizer": ORTH_DION, "engine": {"name": "stacked"}},
    "hsdp-muon": {"mesh": HSDP, "optimizer": MUON, "network": {"topology": "ring"}},
    "hsdp-int8": {
        "mesh": HSDP,
        "optimizer": {"name": "adamw", "lr": 0.01},
        "wire": {"params": "int8", "grads": "bf16"},
    },
    "ddp-adamw": {"mesh": DDP, "optimizer": {"name": "adamw", "lr": 0.01}, "overlap": {"policy": "ddp"}},
    "ddp-powersgd": {
        "mesh": DDP,
        "optimizer": {"name": "sgd", "lr": 0.05},
        "compression": {"replicas": {"name": "powersgd", "rank": 2}},
    },
    "ddp-topk": {
        "mesh": DDP,
        "optimizer": {"name": "sgd", "lr": 0.05},
        "compression": {"replicas": {"name": "error_feedback"}},
    },
    "overlapped": {
        "mesh": HSDP,
        "optimizer": {"name": "dion", "lr": 0.02, "rank": 4, **HOUSEHOLDER},
        "overlap": {"policy": "fsdp"},
    },
    "stragglers": {"mesh": FSDP, "workload": TEACHER, "compute": {"stragglers": {"name": "lognormal", "sigma": 0.3}}},
    "nccl": {
        "mesh": {"shards": 16},
        "workload": TEACHER,
        "network": {"topology": "rail-optimised", "collectives": "nccl"},
    },
    "diloco": {"mesh": HSDP, "optimizer": ORTH_DION, "schedule": {"name": "diloco", "every": 2}},
    "operators": {"mesh": HSDP, "optimizer": MUON, "compute": {"software": "eager"}},
    "irregular": {"mesh": DDP, "workload": TEACHER, "schedule": {"name": "async_server"}},
    "irregular-ray": {"mesh": DDP, "workload": TEACHER, "schedule": {"name": "async_server"}, "engine": ACTORS},
}


def recorded(settings: dict[str, Any], folder: Path) -> dict[str, Any]:
    text = folder / "text.txt"
    text.write_text(TEXT)
    scenario = {
        "steps": 4,
        "workload": {**GPT, "corpus": f"file:{text}"},
        "optimizer": {"name": "sgd", "lr": 0.05},
        "diagnostics": {"every": 2},
        "overlap": {"policy": "none"},
        **settings,
    }
    if "software" not in (compute := scenario.setdefault("compute", {})):
        scenario["compute"] = {"mfu": 0.4, **compute}
    out = run(Scenario.from_dict(scenario), folder / "run", progress=False)
    summary = json.loads((out / "summary.json").read_text())
    kept = {key for key in summary if "seconds" in key and "wall" not in key} | {"sent_bytes_total", "ledger_sha256"}
    return {
        **{key: summary[key] for key in sorted(kept)},
        "params_sha256": summary["params_sha256"],
        "arithmetic": get_fingerprint(),
    }


@pytest.mark.slow(quick=4)
@pytest.mark.parametrize("name", [name for name in RUNS if not name.endswith("-ray")])
def test_run_matches_its_record(name: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    check_record(name, tmp_path, request)


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("name", [name for name in RUNS if name.endswith("-ray")])
def test_run_on_ray_matches_its_record(name: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    check_record(name, tmp_path, request)


def check_record(name: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    now, file = recorded(RUNS[name], tmp_path), RECORDS / f"{name}.json"
    if request.config.getoption("--rewrite-history"):
        file.write_text(json.dumps(now, indent=2) + "\n")
    was = json.loads(file.read_text())
    if diff_fingerprints(was.pop("arithmetic"), now.pop("arithmetic")):
        del was["params_sha256"], now["params_sha256"]
    assert now == was, "if this change is intended, rerun with --rewrite-history"
