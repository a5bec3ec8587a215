"""The ledger and all simulated times are bitwise identical across processors.

Each run is repeated in a process restricted to an older instruction set. The parameters differ there, which confirms
that the restriction takes effect.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
import torch

from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario
from tests.processors import OLD, begin, printed

TEACHER = {"name": "teacher", "rows": 18, "columns": 12, "matrices": 3}
GPT = {"name": "byte_gpt", "width": 16, "depth": 1, "heads": 2, "context": 16, "batch": 1}
WAN = {"topology": "random-geometric", "radius": 0.9, "latency": "3ms", "bandwidth": "20Mbit/s", "collectives": "auto"}
JITTERING = {"topology": "star", "bandwidth": "20Mbit/s", "jitter": {"sigma": 0.5, "every": "1ms"}}
SLOW = {"device": "custom", "peak_flops": 1e6, "mfu": 0.3, "speeds": {0: 0.7}}
CASES: list[dict[str, Any]] = [
    {"optimizer": {"name": "adamw", "lr": 0.02}, "workload": GPT, "overlap": {"policy": "fsdp"}, "network": WAN},
    {"optimizer": {"name": "muon", "lr": 0.02}, "compute": SLOW, "network": JITTERING},
    {
        "optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 3},
        "engine": {"name": "stacked"},
        "compute": {**SLOW, "stragglers": {"name": "lognormal", "sigma": 0.3}},
    },
    {
        "optimizer": {"name": "sgd", "lr": 0.02},
        "schedule": {"name": "async_server"},
        "network": JITTERING,
        "mesh": {"replicas": 4, "shards": 1},
    },
]


def outcomes(folder: Path) -> list[dict[str, Any]]:
    """Carry out each case, and return the hashes and all seconds of its run, to the last bit."""
    found = []
    for number, case in enumerate(CASES):
        data = {"steps": 4, "workload": TEACHER, "mesh": {"replicas": 2, "shards": 2}, **case}
        if data["workload"] is GPT:
            data["workload"] = {**GPT, "corpus": f"file:{folder / 'text.txt'}"}
        path = run(Scenario.from_dict(data), folder / f"run{number}-{os.getpid()}", progress=False)
        summary = json.loads((path / "summary.json").read_text())
        seconds = {
            f"{table} {name}": [value.hex() for value in column if value is not None]
            for table in ("steps", "ledger")
            for name, column in pq.read_table(path / f"{table}.parquet").to_pydict().items()
            if name.endswith("_seconds") and name != "wall_seconds"
        }
        found.append({key: summary[key] for key in ("params_sha256", "ledger_sha256")} | seconds)
    return found


@pytest.fixture(scope="module")
def both(tmp_path_factory: pytest.TempPathFactory) -> list[tuple[dict[str, Any], dict[str, Any]]]:
    """What each run came to, on this processor and as on another."""
    folder = tmp_path_factory.mktemp("runs")
    text = "Ledger and simulated seconds come from whole numbers and correctly rounded operations. " * 40
    (folder / "text.txt").write_text(text)
    code = f"import json, sys; from pathlib import Path; from {__name__} import outcomes; "
    other = begin(f"{code}print(json.dumps(outcomes(Path(sys.argv[1]))))", str(folder), switches=OLD)
    here = outcomes(folder)
    return list(zip(here, json.loads(printed(other)), strict=True))


@pytest.mark.slow
def test_ledgers_and_simulated_seconds_are_the_same_on_another_processor(
    both: list[tuple[dict[str, Any], dict[str, Any]]],
) -> None:
    for here, there in both:
        assert len(here["ledger end_seconds"]) > 8
        assert {**here, "params_sha256": None} == {**there, "params_sha256": None}


@pytest.mark.slow
@pytest.mark.skipif(torch.backends.cpu.get_cpu_capability() == "DEFAULT", reason="this is such an old processor")
def test_parameters_differ_on_another_processor(both: list[tuple[dict[str, Any], dict[str, Any]]]) -> None:
    assert any(here["params_sha256"] != there["params_sha256"] for here, there in both)
