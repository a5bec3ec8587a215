"""The warning for updates that persistently lose most of their rank."""

from __future__ import annotations

import pyarrow.parquet as pq
import pytest

from simdist._src.runs.rank_collapse_warning import PATIENCE, RankMonitor
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario
from simdist._src.worker.program.rank_collapse import RANK_LOSS

TEACHER = {"name": "teacher", "rows": 32, "columns": 32, "noise": 0.0, "spectrum": [1.0, 0.5]}
ORTH_DION = {"name": "orth_dion", "lr": 0.01, "rank": 8}
POWERSGD = {
    "mesh": {"replicas": 2},
    "optimizer": {"name": "sgd", "lr": 0.01},
    "compression": {"replicas": {"name": "powersgd", "rank": 4}},
    "workload": TEACHER | {"spectrum": [1e-10] * 32},
}
CASES = {
    "inline": ({}, "2 of 8"),
    "stacked": ({"engine": {"name": "stacked"}}, "2 of 8"),
    "ray": ({"engine": {"name": "ray", "actors": 2}}, "2 of 8"),
    "diloco": ({"mesh": {"replicas": 2}, "schedule": {"name": "diloco", "every": 2}}, "2 of 8"),
    "async_server": ({"mesh": {"replicas": 3}, "schedule": {"name": "async_server"}}, "2 of 8"),
    "all_to_all": ({"optimizer": ORTH_DION | {"orthonormalization": "all_to_all"}}, "2 of 8"),
    "powersgd underflow": (POWERSGD | {"wire": {"factors": "fp16"}}, "0 of 4"),
    "powersgd": (POWERSGD, None),
    "full rank": ({"workload": TEACHER | {"spectrum": 1.0}}, None),
    "zero gradient": ({"workload": TEACHER | {"spectrum": [0.0]}}, None),
}


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize("case", [pytest.param(key, marks=[pytest.mark.slow] * (key == "ray")) for key in CASES])
def test_a_run_warns_once_and_records_nothing(case, tmp_path, capsys, request):
    changes, expected = CASES[case]
    if case == "ray":
        request.getfixturevalue("cluster")
    settings = {
        "steps": 6,
        "workload": TEACHER,
        "optimizer": ORTH_DION,
        "mesh": {"shards": 2},
        "engine": {"name": "inline"},
    }
    folder = run(Scenario.from_dict(settings | changes), tmp_path / "run", progress=False)
    warnings = [line for line in capsys.readouterr().err.splitlines() if "matrices." in line]
    assert len(warnings) == (expected is not None)
    assert all(expected in line for line in warnings)
    assert RANK_LOSS not in pq.read_schema(folder / "diagnostics.parquet").names


@pytest.mark.parametrize(("steps", "count"), [(range(PATIENCE), 1), (range(PATIENCE - 1), 0), (range(0, 40, 2), 0)])
def test_only_consecutive_steps_count(steps, count):
    warnings = []
    monitor = RankMonitor(warnings.append)
    for step in steps:
        report = {RANK_LOSS: True, "matrix": "w", "update": step, "kept": 1, "rank": 8}
        assert monitor.consume_reports([report, {"nu": 1.0}]) == [{"nu": 1.0}]
    assert len(warnings) == count
