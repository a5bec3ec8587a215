"""Compression takes compute time unless configured to be free, and that time affects nothing else."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch

from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario
from simdist._src.worker.codecs import codec_named
from tests.training.aggregation.catalogue import CATALOGUE


def summary(folder: Path, codec: str, **changes: Any) -> dict[str, Any]:
    """Return what a run says where encoding and compressing are ``priced`` or ``free``."""
    scenario = {
        "steps": 3,
        "workload": {"name": "teacher", "rows": 9, "columns": 8},
        "mesh": {"replicas": 2, "shards": 2},
        "optimizer": {"name": "sgd", "lr": 0.01},
        "engine": {"threads": 1},
        "compute": {"codec": codec},
        **changes,
    }
    found: dict[str, Any] = json.loads(
        (run(Scenario.from_dict(scenario), out=folder / codec, progress=False) / "summary.json").read_text()
    )
    return found


def compare(folder: Path, **changes: Any) -> float:
    """Return how many seconds a step takes longer where compressing takes time; all else has to be equal."""
    priced, free = (summary(folder, codec, **changes) for codec in ("priced", "free"))
    for key in ("ledger_sha256", "params_sha256", "sent_bytes_total"):
        assert priced[key] == free[key]
    return float(priced["compute_seconds_per_step"] - free["compute_seconds_per_step"])


#: one of each method; variants differ in settings that ask for no other work
METHODS = {stated.method.name: name for name, stated in reversed(CATALOGUE.items())}


@pytest.mark.cover(3)
@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS.values())
def test_every_compression_takes_time(name: str, tmp_path: Path) -> None:
    method = CATALOGUE[name].method.model_dump()
    assert compare(tmp_path, compression={"replicas": method}) > 0


# one that changes nothing, and one of each way to a sum; tests/worker/codecs/test_costs.py asks all of them for their
# costs
@pytest.mark.slow
@pytest.mark.parametrize("name", ["fp32", "bf16", "int8", "topk"])
def test_a_codec_takes_time_unless_it_changes_nothing(name: str, tmp_path: Path) -> None:
    more = compare(tmp_path, wire={"grads": name})
    assert (more > 0) == (not codec_named(name).lossless(torch.float32))
