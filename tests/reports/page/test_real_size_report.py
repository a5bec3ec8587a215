"""The table, figure, data and text of a comparison at real size equal a calculation by hand."""

import math
from dataclasses import replace

import numpy as np
import pytest
from matplotlib.text import Text

from simdist._src.frontend.commands.report_real_size import print_comparison
from simdist._src.reports.compare.carried_over import CarriedOver, TrainingScale
from simdist._src.reports.compare.extrapolation import FITTED
from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.reports.compare.real_size import Choice, RealSizeComparison
from simdist._src.reports.figures.real_size import plot_real_size
from simdist._src.reports.figures.time_vs_bandwidth import NEAR_MISS_OPACITY
from simdist._src.reports.page.real_size_report import (
    build_real_size_table,
    choose_real_size_folder,
    list_real_size_tables,
)
from simdist.errors import InputError

RATES = (1e8, 1e9, 1e10)


def build_choice(method, seconds, **fields):
    return Choice(method, dict(zip(RATES, seconds, strict=True)), 10, **fields)


#: The factor between Lean's multiplier and the ends of its interval, with Student's t at 90% for two seeds.
SPREAD = 1.25**3.0776835
#: The baseline takes 86,400 steps, so a second per step is a day.
COMPARISON = RealSizeComparison(
    choices={
        "Base": build_choice("Base", (1001, 101, 11), slow_link_bytes=2e9),
        "Lean": build_choice("Lean", (102, 12, 3), slow_link_bytes=2e8),
        "Short": build_choice("Short", (50, 50, 50)),
        "Early": build_choice("Early", (400, 400, 400)),
        "Base alone": build_choice("Base", (20, 20, 20), is_one_site=True),
        "Lean alone": build_choice("Lean", (20, 20, 20), is_one_site=True),
    },
    multipliers={
        "Base": TokenMultiplier(1.0, {0: 1.0, 1: 1.0}, "budgets", is_baseline=True, parameters=10**9),
        "Lean": TokenMultiplier(2.0, {0: 1.6, 1: 2.5}, "budgets", parameters=10**9),
        "Short": TokenMultiplier(math.inf, {0: math.inf, 1: math.inf}, "budgets", "lower", 3.0, parameters=10**9),
        "Early": TokenMultiplier(0.5, {0: 0.5, 1: 0.5}, "budgets", "upper", 0.5, False, math.log(2), 10**9),
    },
    model="model",
    parameters=10**9,
    tokens=864_000,
    unit="tokens",
    bandwidth=1e9,
    setup={"GPUs": "16 H100"},
    fixed_settings={"Lean": ["optimizer.rank=4"]},
)


def test_the_table_gives_days_and_exports_bounds_only_as_text():
    table = build_real_size_table(COMPARISON)
    assert table.header[2:] == ["80% interval", "bytes", "100 Mbit/s", "1 Gbit/s", "10 Gbit/s"]
    assert "Base's loss after 864k tokens" in table.title
    assert [[*row.values()] for row in table.records()[:4]] == [
        pytest.approx(["Base", 1, "–", 2e9, 1001, 101, 11]),
        pytest.approx(["Lean", 2, "1.01 to 3.97", 2e8, 204, 24, 6]),
        ["Short", "over 3.00×", "from 3.00", 0, ">150", ">150", ">150"],
        ["Early", "at most 0.50×", "0.25 to 0.50", 0, "≤200", "≤200", "≤200"],
    ]
    assert [row[-3:] for row in table.texts[:2]] == [["1,001", "101.0", "11.0"], ["204", "24.0", "6.0"]]


def test_the_figure_draws_each_method_and_the_fastest_site_within_their_intervals():
    figure = plot_real_size(COMPARISON)
    [axes] = figure.axes
    lines = {line.get_label(): line for line in axes.lines if line.get_label() in COMPARISON.choices}
    # The bottom of the band, the line and the top of the band at the lowest rate.
    expected = {
        "Base": (1001, 1001, 1001),
        "Lean": (204 / SPREAD, 204, 204 * SPREAD),
        "Short": (150, 150, 150),
        "Early": (100, 200, 200),
        "Base alone": (20, 20, 20),
    }
    for (label, line), band in zip(lines.items(), axes.collections[: len(expected)], strict=True):
        corners = band.get_paths()[0].vertices
        ends = corners[np.isclose(corners[:, 0], RATES[0]), 1]
        assert (ends.min(), line.get_ydata()[0], ends.max()) == pytest.approx(expected[label])
        assert line.get_xdata()[[0, -1]] == pytest.approx([1e8, 1e10])
        assert (line.get_alpha() == NEAR_MISS_OPACITY) == (label in ("Short", "Early"))
    assert axes.get_ylim() == pytest.approx((6 / SPREAD / 1.15, 1.15 * 30 * 20))
    legend = {" ".join(text.get_text().split()) for text in figure.legends[0].texts}
    assert {"Base (1.00×)", "Lean (2.00×, not as measured)", "Short (over 3.00×)", "80% interval"} <= legend
    assert any("at 1B, planned at 1B" in text.get_text() for text in figure.findobj(Text))


def test_the_data_give_each_curve_and_the_fastest():
    data = COMPARISON.to_dict()
    assert data["plans"]["Lean"]["curve"][1] == {"bandwidth": 1e9, "step_seconds": 12, "seconds": 24 * 86400}
    assert data["multipliers"]["Lean"]["by_seed"] == {"0": 1.6, "1": 2.5}
    assert data["multipliers"]["Short"]["interval_at_size"] == [3, None]
    assert data["multipliers"]["Early"]["at_size"] is None
    assert data["fastest"][0]["methods"] == ["Base alone"]


def test_the_study_and_the_plan_each_show_their_multiplier():
    scale = TrainingScale(1, 1, 1, 1, 1, 1)
    toy = {label: replace(one, parameters=10**5) for label, one in COMPARISON.multipliers.items()}
    comparison = replace(COMPARISON, multipliers=toy, carried_over={"Lean": CarriedOver(scale, scale, True)})
    times, carried = list_real_size_tables(comparison)
    expected = pytest.approx(2 ** FITTED.find_power(1e5, 1e9))
    assert [row["tokens"] for row in carried.records()] == [2, expected]
    assert times.records()[1]["multiplier"] == expected


def test_the_text_gives_the_conditions_the_verdict_the_table_and_the_setup_in_order(capsys):
    print_comparison(COMPARISON)
    text = " ".join(capsys.readouterr().out.split())
    parts = ("optimizer.rank=4", "Base on one site alone", "Lean may be faster", ">150", "16 H100")
    places = [text.index(part) for part in parts]
    assert places == sorted(places)


def test_the_default_folder_is_named_after_the_model_and_is_no_symlink(write_run, tmp_path):
    run = write_run()
    assert choose_real_size_folder([run], None, "model") == run / "model"
    (tmp_path / "elsewhere").mkdir()
    (run / "model").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(InputError, match="symlink"):
        choose_real_size_folder([run], None, "model")
    assert choose_real_size_folder([run], run / "model", "other").resolve() == tmp_path / "elsewhere"
