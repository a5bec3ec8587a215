"""Time to a target loss, target selection and crossovers, checked against closed forms."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
import pytest

from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.loss_metrics import (
    bytes_to_loss,
    choose_loss_kind,
    choose_target,
    smooth,
    time_to_loss,
)
from simdist._src.reports.compare.timings import collect_timings
from simdist._src.runs.storage.run_reader import find_runs


def test_time_and_bytes_to_a_loss_follow_the_closed_form(write_run) -> None:
    # Loss 1 + 4 exp(-0.02 s) = 2 at step s = 50 ln 4; measured at each step; 0.09 s and 1 MB a step.
    run = find_runs([write_run(rate=0.02, floor=1.0, sent=1e6, bandwidth=1e8, val_every=1)])[0]
    step = 50 * math.log(4)
    assert time_to_loss(run.steps, 2.0) == pytest.approx(step * 0.09, rel=1e-3)
    assert bytes_to_loss(run.steps, 2.0) == pytest.approx(step * 1e6, rel=1e-3)
    assert time_to_loss(run.steps, 0.5) is None


def test_time_to_loss_interpolates_between_sparse_measurements() -> None:
    steps = {"val_loss": np.array([np.nan, 3.0, np.nan, 1.0]), "simulated_seconds": np.array([1.0, 2.0, 3.0, 4.0])}
    assert time_to_loss(steps, 2.5) == 2.5
    assert time_to_loss(steps, 3.5) == 2.0


def test_smoothing_never_looks_ahead() -> None:
    noisy = np.zeros(20)
    noisy[10] = 5.0
    assert np.flatnonzero(smooth(noisy, 5)).tolist() == [10, 11, 12, 13, 14]


def test_target_is_the_worst_final_loss_of_runs_that_learned(write_run, tmp_path: Path) -> None:
    write_run("good", optimizer="muon", rate=0.03)
    write_run("worse", optimizer="adamw", rate=0.02)
    write_run("diverged", optimizer="sgd", rate=-0.01)
    runs = find_runs([tmp_path])
    target = choose_target(runs)
    assert target.loss == pytest.approx(1 + 4 * math.exp(-0.02 * 200))
    assert "AdamW" in target.rule
    assert choose_target(runs, 3.0).loss == 3.0


def test_training_loss_decides_only_where_some_run_has_no_validation_loss(write_run, tmp_path: Path) -> None:
    write_run("a")
    assert choose_loss_kind(find_runs([tmp_path])) == "validation"
    write_run("b", val_every=200)
    write_run("c", val_every=0, cut=50, status="diverged")
    assert choose_loss_kind(find_runs([tmp_path])) == "validation"
    write_run("d", val_every=0)
    assert choose_loss_kind(find_runs([tmp_path])) == "training"


@pytest.mark.slow
def test_crossover_of_two_runs_is_where_their_step_times_balance(write_run, tmp_path: Path) -> None:
    # Same curve: a: 0.01 + 8e6/B a step, b: 0.02 + 8e5/B; equal at B = 7.2e6 / 0.01 = 720 Mbit/s.
    rates = [10 ** (7 + 3 * at / 60) for at in range(61)]
    write_run("a", optimizer="adamw", sent=1e6, flop_seconds=0.01, bandwidth=1e8, retimed=rates)
    write_run("b", optimizer="dion", sent=1e5, flop_seconds=0.02, bandwidth=1e8, retimed=rates)
    [crossover] = compare([tmp_path]).race.crossovers
    assert (crossover.below, crossover.above) == ("Dion", "AdamW")
    assert crossover.rate == pytest.approx(720e6)


def test_only_retimings_that_differ_in_bandwidth_alone_are_compared(write_run, tmp_path: Path) -> None:
    for name, optimizer in (("a", "adamw"), ("b", "muon")):
        run = write_run(name, optimizer=optimizer, bandwidth=1e8, retimed=(1e7, 1e9))
        saved = (run / "retimed" / "bandwidth=1e+09" / "network.yaml").read_text().replace("0.001", "0.5")
        (run / "retimed" / "bandwidth=1e+09" / "network.yaml").write_text(saved)
    timed = collect_timings(find_runs([tmp_path]))
    assert timed.common == (1e7, 1e8)


def test_retimings_under_another_overlap_are_not_mixed_in(write_run) -> None:
    run = write_run(bandwidth=1e8, retimed=(1e7, 1e9))
    with (run / "retimed" / "bandwidth=1e+09" / "network.yaml").open("a") as file:
        file.write("overlap: {policy: fsdp}\n")
    assert collect_timings(find_runs([run])).common == (1e7, 1e8)


def test_panels_are_the_lowest_middle_and_highest_common_bandwidths(write_run) -> None:
    rates = (1e7, 3e7, 1e8, 3e8, 1e9)
    assert collect_timings(find_runs([write_run(bandwidth=1e8, retimed=rates)])).panel_bandwidths() == (1e7, 1e8, 1e9)
