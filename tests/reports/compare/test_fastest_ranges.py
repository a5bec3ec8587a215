"""Ranges of bandwidth, near misses and the shared target, on runs with closed-form curves."""

import csv
from dataclasses import replace

import numpy as np
import pytest

from simdist._src.frontend.commands.report_command import report_command
from simdist._src.reports.compare.best_method import ONE_SITE, build_target_map
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.interpolation import bound_seconds_below, interpolate_seconds
from simdist._src.reports.compare.one_site import OneSiteTimes
from simdist._src.reports.figures.comparison import FIGURE_BUILDERS
from simdist._src.reports.figures.style import assign_styles, line_styles
from simdist._src.reports.page.headline import build_headline_table, state_conclusion
from simdist._src.reports.page.html_report import build_report_data, build_tables
from simdist._src.reports.summary_tables.comparison import describe_one_site
from simdist.errors import InputError

RATES = (1e7, 1e9, 1e10)


@pytest.fixture
def three(write_run, tmp_path):
    """Equal loss curves. Dion overtakes Muon at 24 Mbit/s, and AdamW overtakes Dion at 720 Mbit/s."""
    write_run("a", retimed=RATES)
    write_run("b", optimizer="dion", sent=1e5, flop_seconds=0.02, retimed=RATES)
    write_run("c", optimizer="muon", sent=1e4, flop_seconds=0.05, retimed=RATES)
    return compare([tmp_path])


@pytest.mark.parametrize("count", [2, 3, 6])
def test_bounds_enclose_any_critical_path(count):
    rates = np.geomspace(1, 1e3, 51)
    for paths in np.random.default_rng(0).lognormal(size=(50, 4, 2)):
        seconds = np.max([fixed + 30 * bits / rates for fixed, bits in paths], axis=0)
        curve = {rates[at]: seconds[at] for at in np.linspace(0, 50, count, dtype=int)}
        assert (bound_seconds_below(curve, rates) <= seconds * (1 + 1e-9)).all()
        assert (interpolate_seconds(curve, rates) >= seconds * (1 - 1e-9)).all()


def test_the_conclusion_has_one_line_per_range(three):
    assert [" ".join(line.partition("up to")[0].split()) for line in state_conclusion(three).splitlines()[1:5]] == [
        "range fastest lead",
        "10 Mbit/s to 24 Mbit/s (23 to 25) Muon",
        "24 Mbit/s to 720 Mbit/s (710 to 730) Dion",
        "720 Mbit/s to 10 Gbit/s AdamW",
    ]


def test_text_chart_map_and_json_agree_on_one_site(three):
    comparison = replace(three, alone={"AdamW": OneSiteTimes(4, 0.03 * np.arange(1, 201))})
    assert "10 Mbit/s to 80 Mbit/s (78 to 82) AdamW on one site alone" in " ".join(state_conclusion(comparison).split())
    assert "on all sites: Muon up to 24 Mbit/s (23 to 25), then Dion" in state_conclusion(comparison)
    assert [one["to"] for one in build_report_data(comparison)["fastest"]] == pytest.approx([8e7, 7.2e8, 1e10])
    assert comparison.one_site.pays_from == pytest.approx(8e7)
    axes = FIGURE_BUILDERS["time_vs_bandwidth"](comparison).figure.axes[0]
    assert [one.get_x() for one in axes.patches if one.get_gid() == "range"] == pytest.approx([1e7, 8e7, 7.2e8])
    found = build_target_map(comparison)
    assert ((found.winners == ONE_SITE) == (found.rates < 7.9e7)).all()
    assert "Faster than AdamW: Muon below 198 Mbit/s (190 to 200)." in state_conclusion(comparison)
    assert "pays only from 80 Mbit/s (78 to 82)" in describe_one_site(comparison)
    crossovers = build_report_data(comparison)["crossovers"]
    assert [(one["above"], one["interval"], one["fastest"]) for one in crossovers] == [
        ("Dion", [78e6, 82e6], True),
        ("AdamW", [710e6, 730e6], True),
        ("AdamW", [190e6, 200e6], False),  # where Muon stops beating the method without compression
    ]


def test_two_bandwidths_without_a_recording_widen_the_interval(write_run, tmp_path):
    write_run("a", retimed=[1e10])
    write_run("b", optimizer="dion", sent=1e5, flop_seconds=0.02, retimed=[1e10])
    comparison = compare([tmp_path])
    [crossover] = comparison.race.crossovers
    assert 1e8 < crossover.low < 6e8 < 8e8 < crossover.high < 1e10
    assert f"700 Mbit/s ({crossover.low / 1e6:g} to" in state_conclusion(comparison)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rates", "ending"),
    [
        ([0.02, 0.03], "AdamW or Muon tie; at most 1% slower"),
        ([0.032, 0.021], "× slower"),
        ([0.04, 0.06], "Muon up to 2×"),
    ],
)
def test_a_range_is_qualified_by_the_seeds(write_run, tmp_path, rates, ending):
    for optimizer, by_seed in (("adamw", [0.02, 0.03]), ("muon", rates)):
        for seed, rate in enumerate(by_seed):
            write_run(f"{optimizer}{seed}", optimizer=optimizer, rate=rate, retimed=RATES, settings={"seed": seed})
    assert " ".join(state_conclusion(compare([tmp_path], 2.0), with_details=False).splitlines()[2].split()).endswith(
        ending
    )


@pytest.mark.parametrize(("floor", "headline", "detail"), [(1.004, ">18.0 s", "0.004 short"), (1.2, "never", "never")])
def test_a_near_miss_is_shown_but_exported_as_never(write_run, tmp_path, floor, headline, detail):
    write_run("a")
    write_run("b", optimizer="dion", floor=floor)
    write_run("c", optimizer="muon")
    comparison = compare([tmp_path])
    [times] = [table for table in build_tables(comparison) if table.name == "times"]
    for table, text in ((build_headline_table(comparison), headline), (times, detail)):
        assert table.texts[1][-1] == text
        row = list(csv.DictReader(table.csv().splitlines()))[1]
        assert (row["100 Mbit/s"], row["target"]) == ("never", "validation loss 1.073")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("others", "target", "loss"),
    [
        ([{"floor": 1.2}, {"floor": 1.5}], None, 1.574),
        ([{"floor": 1.2}, {"floor": 9, "rate": 0}, {"cut": 30, "status": "diverged"}], None, 1.274),
        ([{"floor": 0.9}, {"floor": 1.2}, {"floor": 1.5}], None, None),
        ([{"floor": 1.2}], 1.1, None),
    ],
)
def test_a_shared_loss_is_the_target_if_the_default_compares_too_few(write_run, tmp_path, others, target, loss):
    for name, options in zip("abcd", [{}, *others], strict=False):
        write_run(name, optimizer=name, retimed=RATES, **options)
    comparison = compare([tmp_path], target)
    data = build_report_data(comparison)
    assert data["target"]["loss"] == pytest.approx(loss or target or 1.073, abs=1e-3)
    assert data["target"].get("baseline_loss") == (loss and pytest.approx(1.073, abs=1e-3))
    assert data.get("shared_times", data["times"]) == data["times"]
    assert ("shared_times" in data) == (f"Fastest to validation loss {loss}" in data["conclusion"]) == bool(loss)


def test_a_common_method_has_one_style_in_any_company(three):
    assert assign_styles(three)["Muon"] == line_styles(["Muon"])["Muon"] == line_styles(["x", "y", "Muon"])["Muon"]


@pytest.mark.slow
@pytest.mark.usefixtures("three")
def test_one_figure_can_be_written_alone(tmp_path):
    report_command([tmp_path], None, figures="speedup_vs_bandwidth")
    assert {file.stem for file in (tmp_path / "figures").iterdir()} == {"speedup_vs_bandwidth"}
    for name, message in (("speedup", "got 'speedup'.*speedup_vs_bandwidth"), ("nu_vs_rank", "cannot draw nu_vs_rank")):
        with pytest.raises(InputError, match=f"--figure: {message}"):
            report_command([tmp_path], None, figures=name)
    with pytest.raises(InputError, match=r"--figure .* --latex"):
        report_command([tmp_path], None, latex=True, figures="pareto")
