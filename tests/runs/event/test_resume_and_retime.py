"""Event-driven runs can be retimed and resumed with bitwise identical results."""

from __future__ import annotations

import itertools
import json
import shutil
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest

from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.runs.checkpointing import RunCheckpointer
from tests.runs.resumed_runs import Call, call, rows, same_run, summary

__all__ = ["call"]  # fixture

TEACHER = {"name": "teacher", "rows": 5, "columns": 4, "matrices": 2, "batch": 3}
CHATTING = str(Path(__file__).parents[2] / "engines" / "talks.py")
SCHEDULES: dict[str, dict[str, Any]] = {
    "gossip": {"name": "gossip", "graph": "star"},
    "patient": {"name": f"{CHATTING}:Patient"},
    "chatting": {"name": f"{CHATTING}:Chatting"},
    "async_server": {"name": "async_server"},
}
TIMELESS = ["gossip", "patient"]


def settings(schedule: str, **changes: Any) -> dict[str, Any]:
    return {
        "steps": 7,
        "workload": TEACHER,
        "optimizer": {"name": "adamw", "lr": 0.05},
        "mesh": {"replicas": 4},
        "schedule": SCHEDULES[schedule],
        "network": {"bandwidth": "100kbit/s", "latency": "1ms"},
        "compute": {"device": "custom", "peak_flops": 1e5, "mfu": 1.0, "speeds": {1: 0.3, 3: 1.7}},
        "evaluation": {"every": 2},
        **changes,
    }


def written(folder: Path, data: dict[str, Any]) -> Path:
    file = folder / "scenario.yaml"
    file.write_text(dump_yaml(data))
    return file


@pytest.mark.slow
@pytest.mark.parametrize("schedule", TIMELESS)
def test_a_new_price_is_that_of_a_full_run(call: Call, tmp_path: Path, schedule: str) -> None:
    file = written(tmp_path, settings(schedule))
    faster = ["--set", "network.bandwidth=3Mbit/s", "--set", "compute.speeds={}"]
    assert call("run", file, "--quiet", "--out", "slow")[0] == 0
    assert call("run", file, *faster, "--quiet", "--out", "fast")[0] == 0
    status, _, news = call("retime", "slow", *faster, "--out", "again")
    assert status == 0, news
    (again,) = (tmp_path / "again").iterdir()
    for name in ("steps", "ledger"):
        tables = [pq.read_table(folder / f"{name}.parquet") for folder in (again, tmp_path / "fast")]
        here, there = (table.drop_columns(["wall_seconds"]) if name == "steps" else table for table in tables)
        assert here.equals(there), name
    summaries = [json.loads((folder / "summary.json").read_text()) for folder in (again, tmp_path / "fast")]
    for key in ("simulated_seconds", "ledger_sha256", "params_sha256", "sent_bytes_total", "compute_seconds_per_step"):
        assert summaries[0][key] == summaries[1][key], key
    slow = json.loads((tmp_path / "slow" / "summary.json").read_text())
    assert slow["simulated_seconds"] > summaries[0]["simulated_seconds"]
    assert slow["ledger_sha256"] == summaries[0]["ledger_sha256"]


@pytest.mark.slow
def test_who_takes_what_comes_first_is_not_priced_again(call: Call, tmp_path: Path) -> None:
    file = written(tmp_path, settings("async_server"))
    assert call("run", file, "--quiet", "--out", "run")[0] == 0
    status, _, news = call("retime", "run", "--set", "network.bandwidth=3Mbit/s")
    assert status == 2
    assert "arrival order" in news
    assert "simdist run run/scenario.yaml --set network.KEY=VALUE" in news.replace("\n", " ")


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_from_every_checkpoint_on_to_the_same_bits(call: Call, tmp_path: Path, schedule: str) -> None:
    file = written(tmp_path, settings(schedule, checkpoint={"every": 2, "keep": 9}))
    assert call("run", file, "--quiet", "--out", "whole")[0] == 0
    checkpoints = sorted((tmp_path / "whole" / "checkpoints").iterdir())
    assert [path.name[-1] for path in checkpoints] == ["2", "4", "6"]
    for number, last in enumerate(checkpoints):
        cut = tmp_path / f"cut-{number}"
        shutil.copytree(tmp_path / "whole", cut)
        for later in checkpoints[number + 1 :]:
            shutil.rmtree(cut / "checkpoints" / later.name)
        (cut / "summary.json").unlink()
        status, _, news = call("resume", cut, "--quiet")
        assert status == 0, news
        assert f"from {last.name}" in news
        same_run(tmp_path / "whole", cut)


@pytest.mark.slow
def test_another_network_is_refused_where_values_depend_on_it(call: Call, tmp_path: Path) -> None:
    for schedule, status in (("gossip", 0), ("async_server", 2)):
        file = written(tmp_path, settings(schedule, checkpoint={"every": 2}))
        assert call("run", file, "--quiet", "--out", schedule)[0] == 0
        (tmp_path / schedule / "summary.json").unlink()
        found, _, news = call("resume", schedule, "--set", "network.bandwidth=3Mbit/s", "--quiet")
        assert found == status, news
        if status:
            assert "network.bandwidth was" in news
        else:
            faster = call("run", file, "--set", "network.bandwidth=3Mbit/s", "--quiet", "--out", "whole")
            assert faster[0] == 0
            same_run(tmp_path / "whole", tmp_path / schedule)


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
def test_actors_go_on_where_one_process_was_and_back(call: Call, tmp_path: Path) -> None:
    file = written(tmp_path, settings("async_server", checkpoint={"every": 3}))
    assert call("run", file, "--quiet", "--out", "whole")[0] == 0
    engines = (["--set", "engine.name=ray", "--set", "engine.actors=2"], ["--set", "engine.name=inline"])
    for number, engine in enumerate(engines):
        cut = shutil.copytree(tmp_path / "whole" if number == 0 else tmp_path / "cut-0", tmp_path / f"cut-{number}")
        shutil.rmtree(cut / "checkpoints" / "step-00000006")
        (cut / "summary.json").unlink()
        status, _, news = call("resume", cut, *engine, "--quiet")
        assert status == 0, news
        assert "from step-00000003" in news
        for name in ("steps", "ledger", "diagnostics"):
            assert rows(cut, f"{name}.parquet") == rows(tmp_path / "whole", f"{name}.parquet")
        assert summary(cut)["params_sha256"] == summary(tmp_path / "whole")["params_sha256"]


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("speeds", ["{1: 0.3, 3: 1.7}", "{0: 0.001}"], ids=["as it was", "far slower"])
def test_a_checkpoint_may_fall_anywhere(
    call: Call, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, speeds: str
) -> None:
    """By the wall clock it falls between two rows, with the values a step or more ahead of their prices."""
    file = written(tmp_path, {**settings("gossip", steps=4), "schedule": {"name": "gossip", "every": 4}})
    other = ("--set", f"compute.speeds={speeds}", "--quiet")
    assert call("run", file, *other, "--out", "whole")[0] == 0
    for turn in (0, 3):
        turns = itertools.count()
        with monkeypatch.context() as patch:
            patch.setattr(
                RunCheckpointer, "is_due", lambda _, step, at=turn, turns=turns: step > 0 and next(turns) == at
            )
            assert call("run", file, "--quiet", "--out", f"cut{turn}")[0] == 0
        (tmp_path / f"cut{turn}" / "summary.json").unlink()
        status, _, news = call("resume", f"cut{turn}", *other)
        assert status == 0, news
        assert "resuming after" in news
        for key in ("params_sha256", "ledger_sha256", "simulated_seconds"):
            assert summary(tmp_path / f"cut{turn}")[key] == summary(tmp_path / "whole")[key]
