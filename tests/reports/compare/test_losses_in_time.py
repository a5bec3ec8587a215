"""The loss within a simulated time is the inverse of the time to a loss, in the table, the figure and the API."""

import math
from dataclasses import replace

import numpy as np
import pytest
from matplotlib import pyplot

import simdist
from simdist._src.frontend.commands.report_command import report_command
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.loss_metrics import UNSENT_SECONDS, time_to_loss
from simdist._src.reports.compare.losses_in_time import (
    choose_time_limit,
    list_time_limits,
    measure_losses,
    measure_one_site_loss,
)
from simdist._src.reports.compare.one_site import OneSiteTimes
from simdist._src.reports.figures.comparison import FIGURE_BUILDERS
from simdist._src.reports.summary_tables.losses_in_time import build_loss_by_bandwidth_table
from simdist._src.runs.storage.run_reader import read_run
from simdist.errors import InputError

RATES = (1e7, 1e8, 1e10)
DION = {"optimizer": "dion", "sent": 1e5, "floor": 1.3, "flop_seconds": 0.0123}


@pytest.fixture
def comparison(write_run, tmp_path):
    write_run("runs/a", retimed=(1e7, 1e10), settings={"label": "AdamW"})
    write_run("runs/b", retimed=(1e7, 1e10), settings={"label": "Dion"}, **DION)
    return compare([tmp_path / "runs"])


def get_end(comparison, label, rate):
    return comparison.timings.steps[comparison.first_runs[label]][rate]["simulated_seconds"][-1]


@pytest.mark.parametrize("rate", [1e7, 3e7, 1e8, 7e8])
@pytest.mark.parametrize("loss", [1.5, 2.0, 3.3])
def test_the_loss_within_the_time_to_a_loss_is_that_loss(comparison, write_run, rate, loss):
    steps = read_run(write_run("reference", bandwidth=rate, **DION)).steps
    reached = measure_losses(comparison, comparison.shown[1], time_to_loss(steps, loss), [rate])
    assert reached.losses.mean == pytest.approx([loss])
    assert not reached.is_final[0]


def test_an_exchange_that_nobody_has_made_takes_time(comparison):
    method = comparison.shown[0]
    plain = measure_losses(comparison, method, 10.0, [3e7]).losses.mean
    [run] = method.runs
    timed = comparison.timings.steps[run]
    delayed = {rate: {**steps, UNSENT_SECONDS: np.full(200, 6e7 / rate)} for rate, steps in timed.items()}
    other = replace(comparison, timings=replace(comparison.timings, steps={run: delayed}))
    assert measure_losses(other, method, 12.0, [3e7]).losses.mean == pytest.approx(plain)


def test_all_runs_end_within_the_default_limit_on_the_fastest_link(comparison):
    ends = [get_end(comparison, label, 1e10) for label in ("AdamW", "Dion")]
    limit = choose_time_limit(comparison)
    assert max(ends) <= limit < 1.05 * max(ends)
    limits = list_time_limits(comparison)
    assert limit in limits
    assert min(ends) / 20 <= limits[0] < 1.3 * min(ends) / 20
    assert limits[-2] < get_end(comparison, "AdamW", 1e7) <= limits[-1]


@pytest.mark.parametrize("is_searched", [False, True])
def test_only_listed_budgets_limit_the_time_to_the_shortest_run(comparison, is_searched):
    ends = [get_end(comparison, label, 1e10) for label in ("AdamW", "Dion")]
    for run in comparison.runs:
        vars(run).update(budgets=(run,), final_budget=run if is_searched else None)
    low, high = (max(ends), 1.05 * max(ends)) if is_searched else (0.9 * min(ends), min(ends))
    assert low <= choose_time_limit(comparison) <= high


def test_the_table_and_the_figure_mark_losses_from_the_middle_of_a_schedule(comparison):
    alone = {"AdamW": OneSiteTimes(4, 0.1 * np.arange(1, 201)), "Dion": OneSiteTimes(4, 0.01 * np.arange(1, 201))}
    comparison = replace(comparison, alone=alone, time_limit=5.0)
    table = build_loss_by_bandwidth_table(comparison)
    assert [row[0] for row in table.rows] == ["AdamW", "Dion", "Dion, one site alone"]
    marks = [[text[-1] if text[-1] in "–*" else "" for text in row[2:]] for row in table.texts]
    assert marks == [["–", "*", ""], ["*", "", ""], ["", "", ""]]
    [axes] = FIGURE_BUILDERS["loss_vs_bandwidth"](comparison).figure.axes
    for (_, _, *cells), pale, solid in zip(table.rows[:2], axes.lines[:4:2], axes.lines[1:4:2], strict=True):
        simulated = np.isin(pale.get_xdata(), RATES)
        values = [math.nan if cell.value is None else cell.value for cell in cells]
        assert pale.get_ydata()[simulated] == pytest.approx(values, nan_ok=True)
        assert np.isfinite(solid.get_ydata()[simulated]).tolist() == [cell.text[-1].isdigit() for cell in cells]
    assert axes.lines[-1].get_ydata()[0] == table.rows[-1][-1].value == table.rows[1][-1].value
    assert [*measure_one_site_loss(comparison, 100.0)] == ["AdamW, one site alone"]
    assert measure_one_site_loss(comparison, 0.05) == {}


def test_the_command_and_the_api_take_a_time(comparison, tmp_path):
    data = report_command([tmp_path / "runs"], None, figures="loss_vs_bandwidth", time="5000ms")
    assert [row["time limit"] for row in data["loss_by_bandwidth"]] == [5, 5]
    axes = simdist.load(tmp_path / "runs").plot.loss_vs_bandwidth(time=5)
    [line] = [line for line in axes.lines if line.get_label() == "Dion"]
    assert line.get_ydata()[0] == data["loss_by_bandwidth"][1]["10 Mbit/s"]
    pyplot.close("all")


@pytest.mark.parametrize("time", ["0", "soon", "-1s"])
def test_an_invalid_time_is_rejected(tmp_path, time):
    with pytest.raises(InputError, match=f"--time.*{time}"):
        report_command([tmp_path], None, time=time)


def test_a_time_needs_several_bandwidths(write_run):
    with pytest.raises(InputError, match="--time"):
        report_command([write_run()], None, time="5s")
