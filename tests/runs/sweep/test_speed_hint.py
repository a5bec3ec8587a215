"""Faster ways to execute are named only if they save minutes, and the scenario supports them."""

import re

import pytest

from simdist import Scenario, StudySettings, Sweep
from simdist._src.extras.studies.study import run_study
from simdist._src.runs.builders import build_task
from simdist._src.runs.observers import SweepObserver
from simdist._src.runs.scenario.stacking import suggest_stacking
from simdist._src.runs.sweep import speed_hint
from simdist._src.runs.sweep.launcher import open_launcher
from simdist._src.runs.sweep.runner import run_sweep

STACKED = "--engine stacked"
BLOCK = "--set engine.block=stacked"


@pytest.fixture(autouse=True)
def four_cores(monkeypatch):
    monkeypatch.setattr(speed_hint, "count_cores", lambda: 4)
    monkeypatch.setattr(speed_hint, "machine_memory", lambda: 100)
    monkeypatch.setattr(speed_hint, "peak_rss_bytes", lambda: 1)


def build(**changes):
    job = {"steps": 2, "workload": "teacher", "optimizer": {"name": "sgd", "lr": 0.01}}
    return Scenario.from_dict({**job, "mesh": {"replicas": 2, "shards": 4}, **changes})


def list_options(*notes):
    return re.findall("`(.*?)`", " ".join(notes))


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, []),  # the run stacks its workers itself
        ({"steps": 1000, "engine": {"name": "ray", "actors": 2}}, []),
        ({"engine": {"name": "ray", "actors": 2}}, [BLOCK]),
        ({"engine": {"name": "ray", "actors": 2, "block": "stacked"}}, []),
        ({"engine": {"name": "ray", "workers_per_actor": 1}}, []),
        ({"engine": {"name": "ray", "workers_per_actor": 3}}, []),  # an actor would have parts of two replicas
    ],
)
def test_a_long_or_wide_run_names_the_option_that_stacks_its_workers(changes, expected):
    scenario = build(**{"steps": 500_000, **changes})
    assert list_options(*suggest_stacking(scenario, build_task(scenario))) == expected


@pytest.mark.parametrize(
    ("changes", "runs", "seconds", "expected"),
    [
        ({}, 100, 170, ["--parallel 4"]),
        ({}, 100, 150, []),
        ({}, 3, 600, ["--parallel 3"]),
        ({"steps": 1000}, 100, 600, [STACKED, "--parallel 4"]),
        ({"steps": 500_000}, 100, 600, ["--parallel 4"]),
        ({"steps": 1000, "engine": {"name": "stacked", "threads": 2}}, 100, 600, ["--parallel 2"]),
        ({"steps": 1000, "engine": {"name": "ray", "actors": 2}}, 500, 600, [BLOCK]),
        ({"steps": 1000, "mesh": {"replicas": 8}, "schedule": "async_server"}, 100, 600, ["--parallel 4"]),
    ],
)
def test_several_runs_name_the_options_that_save_minutes(changes, runs, seconds, expected):
    assert list_options(speed_hint.suggest_faster_options([build(**changes)], runs, seconds)) == expected


def test_parallel_runs_must_fit_in_memory(monkeypatch):
    monkeypatch.setattr(speed_hint, "peak_rss_bytes", lambda: 30)
    assert list_options(speed_hint.suggest_faster_options([build()], 100, 600)) == ["--parallel 2"]


@pytest.mark.slow
@pytest.mark.parametrize("parallel", [None, 1])
def test_sweeps_and_studies_print_one_hint_unless_parallel_is_given(parallel, monkeypatch, tmp_path):
    monkeypatch.setattr(speed_hint, "WORTHWHILE_SECONDS", 1e-9)
    base = build(mesh={"replicas": 1})
    seeds = [*range(4)]
    lines = []
    with open_launcher([base], parallel) as launch:
        run_sweep(Sweep(base=base, over={"seed": seeds}), tmp_path / "a", launch, board=SweepObserver(lines.append))
    study = StudySettings(base=base, methods={"SGD": {}}, seeds=seeds)
    run_study(study, tmp_path / "b", parallel, board=SweepObserver(lines.append))
    assert list_options(*lines) == ([] if parallel else ["--parallel 2", "--parallel 4"])
