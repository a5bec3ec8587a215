"""The stacked engine batches the gradients of workers that are not in lockstep, and resumes exactly."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from simdist._src.engines.event import gradient_batches
from simdist._src.engines.event.gradient_batches import GradientBatcher
from simdist._src.models.synthetic_regression import TeacherTask
from simdist._src.runs.resume import resume
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.run_reader import read_run

STACKED = {"name": "stacked", "chunk": 3, "threads": 1}


def train(folder: Path, engine: dict[str, Any], **changes: Any) -> Path:
    data = {
        "steps": 3,
        "dtype": "float64",
        "workload": {"name": "teacher", "rows": 6, "columns": 4, "matrices": 1, "batch": 3},
        "optimizer": {"name": "adamw", "lr": 0.05},
        "mesh": {"replicas": 4, "shards": 2},
        "schedule": {"name": "gossip", "graph": "star"},
        "compute": {"device": "custom", "peak_flops": 1e5, "mfu": 1.0, "speeds": {1: 0.3}},
        "engine": engine,
        **changes,
    }
    return run(Scenario.from_dict(data), out=folder, progress=False)


@pytest.fixture
def batches(monkeypatch: pytest.MonkeyPatch) -> list[list[int]]:
    """The workers of each batched pass. Gradients are perturbed by the batch's size, as rounding might do."""
    found, compute = [], GradientBatcher._compute_chunk

    def record(chunk: Any) -> Any:
        found.append([worker for worker, *_ in chunk])
        scale = 1 + 1e-14 * len(chunk)
        return [
            (worker, result._replace(gradients={name: scale * x for name, x in result.gradients.items()}))
            for worker, result in compute(chunk)
        ]

    monkeypatch.setattr(GradientBatcher, "_compute_chunk", staticmethod(record))
    return found


def assert_close(one: Path, other: Path) -> None:
    for key in ("ledger_sha256", "simulated_seconds"):
        assert read_run(one).summary[key] == read_run(other).summary[key]
    for column in ("train_loss", "val_loss"):
        assert read_run(one).steps[column][-1] == pytest.approx(read_run(other).steps[column][-1], rel=1e-10)


def cut_after(whole: Path, folder: Path, step: int) -> Path:
    shutil.copytree(whole, folder)
    for later in sorted((folder / "checkpoints").iterdir())[step:]:
        shutil.rmtree(later)
    (folder / "summary.json").unlink()
    return folder


@pytest.mark.slow
def test_ready_workers_are_batched_despite_a_slow_hub(tmp_path: Path, batches: list[list[int]]) -> None:
    inline = train(tmp_path / "inline", {"name": "inline"})
    assert batches == []
    assert_close(train(tmp_path / "stacked", STACKED), inline)
    assert batches == 3 * [[0, 1, 2], [3, 4, 5], [6, 7]]


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize("changes", [{}, {"accumulate": 2, "accumulate_sync": "every", "mesh": {"replicas": 5}}])
def test_resume_is_exact(tmp_path: Path, batches: list[list[int]], changes: dict[str, Any]) -> None:
    whole = train(tmp_path / "whole", STACKED, checkpoint={"every": 1, "keep": 9}, **changes)
    resume(cut := cut_after(whole, tmp_path / "cut", 1), {}, progress=False)
    assert read_run(cut).summary["params_sha256"] == read_run(whole).summary["params_sha256"]


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [("stacked", "inline"), ("inline", "stacked")])
def test_resume_on_the_other_engine(tmp_path: Path, first: str, second: str) -> None:
    whole = train(tmp_path / "whole", {"name": first, "threads": 1}, checkpoint={"every": 1, "keep": 9})
    resume(cut := cut_after(whole, tmp_path / "cut", 1), changes={"engine.name": second}, progress=False)
    assert_close(cut, whole)


@pytest.mark.cover(0)
@pytest.mark.slow
@pytest.mark.usefixtures("warm_actors")
def test_stacked_actors_agree_with_inline_and_resume_exactly(tmp_path: Path) -> None:
    engine = {"name": "ray", "actors": 2, "block": "stacked"}
    whole = train(tmp_path / "whole", engine, checkpoint={"every": 1, "keep": 9})
    assert_close(whole, train(tmp_path / "inline", {"name": "inline"}))
    resume(cut := cut_after(whole, tmp_path / "cut", 1), {}, progress=False)
    assert read_run(cut).summary["params_sha256"] == read_run(whole).summary["params_sha256"]


@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["gossip", "every_step"])
def test_workers_of_a_process_draw_the_initial_parameters_once(tmp_path, monkeypatch, schedule):
    draws, initial = [], TeacherTask.initial
    monkeypatch.setattr(TeacherTask, "initial", lambda task: draws.append(task) or initial(task))
    train(tmp_path, {"name": "inline"}, schedule={"name": schedule}, steps=1)
    assert 0 < len(draws) < 8


FEDERATED = {
    "steps": 4,
    "mesh": {"replicas": 5},
    "schedule": {"name": "fedavg", "every": 2, "clients": 7},
    "checkpoint": {"every": 1, "keep": 9},
}


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize(
    "changes", [{}, {"optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.9}, "accumulate": 2, "clip_grad_norm": 0.1}]
)
def test_clients_take_whole_steps_together_and_resume_on_either_engine(tmp_path, monkeypatch, changes):
    sizes, run_steps = [], gradient_batches.run_steps
    monkeypatch.setattr(gradient_batches, "run_steps", lambda *args: sizes.append(len(args[0])) or run_steps(*args))
    inline = train(tmp_path / "inline", {"name": "inline"}, **FEDERATED, **changes)
    whole = train(tmp_path / "whole", STACKED, **FEDERATED, **changes)
    assert sizes == [3] * 4
    assert_close(whole, inline)
    for step in (1, 2, 3):
        resume(cut := cut_after(whole, tmp_path / f"same{step}", step), {}, progress=False)
        assert read_run(cut).summary["params_sha256"] == read_run(whole).summary["params_sha256"]
        for source, engine in ((whole, "inline"), (inline, "stacked")):
            cut = cut_after(source, tmp_path / f"{engine}{step}", step)
            resume(cut, {"engine.name": engine, "engine.chunk": None}, progress=False)
            assert_close(cut, whole)
