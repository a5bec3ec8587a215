"""A winner's lead, and the saving in bytes with which a rival takes its range."""

import random

import numpy as np
import pytest

from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.margins import measure_margin
from simdist._src.reports.compare.race import Race
from simdist._src.reports.page.html_report import build_report_data

RATES = np.geomspace(1e6, 1e12, 13)


def build_curve(seconds, bits):
    return {rate: seconds + bits / rate for rate in RATES}


@pytest.mark.parametrize("seed", range(10))
def test_the_challenger_wins_the_whole_range_with_exactly_that_saving(seed):
    draw = random.Random(seed)
    costs = {
        name: (draw.uniform(1, 2) + index, 10 ** (draw.uniform(9, 9.5) - index)) for index, name in enumerate("abc")
    }
    curves = {name: build_curve(*cost) for name, cost in costs.items()}
    *slow, fast = (one for one in Race(RATES, curves).ranges if not one.is_tie)
    assert slow
    for fastest in (*slow, fast):
        margin = measure_margin(curves, fastest.labels, fastest.low, fastest.high)
        rates = np.geomspace(fastest.low, fastest.high, 2000)
        times = {name: seconds + bits / rates for name, (seconds, bits) in costs.items()}
        best = times.pop(fastest.labels[0])
        leads = np.min([*times.values()], axis=0) / best
        assert margin.lead == pytest.approx(leads.max(), rel=0.03)
        assert margin.lead <= (times[margin.runner_up] / best).max() * 1.001
        # A rival must send its bits in the time that its computation leaves.
        needed = {
            name: (costs[name][1] / rates / (best - costs[name][0])).max()
            for name in times
            if (best > costs[name][0]).all()
        }
        assert margin.challenger == min(needed, key=needed.get, default=None)
        assert margin.byte_factor == (pytest.approx(min(needed.values()), rel=1e-3) if needed else None)
    assert margin.challenger is None


def test_methods_that_all_tie_have_no_margin():
    assert measure_margin({"a": build_curve(1, 1e9), "b": build_curve(1, 1e9)}, ["a", "b"], 1e6, 1e9) is None


@pytest.mark.parametrize("upload", [None, "20Mbit/s"])
def test_a_report_gives_the_saving_only_if_its_bandwidths_scale_every_link(write_run, tmp_path, upload):
    common = {"retimed": [1e6, 1e10], "network": {"upload": upload}}
    write_run("a", **common)
    write_run("b", optimizer="dion", sent=2.5e5, flop_seconds=0.02, **common)
    data = build_report_data(compare([tmp_path]))
    slow, fast = data["fastest"]
    assert (slow["runner_up"], slow["lead"]) == ("AdamW", pytest.approx(8.01 / 2.02))
    assert (fast["runner_up"], fast["lead"]) == ("Dion", pytest.approx(0.0202 / 0.0108))
    assert slow["byte_factor"] == (None if upload else pytest.approx(8 / 2.01))
    assert ("4× fewer bytes" in data["conclusion"]) == (upload is None)
    assert (
        ("download rate" in data["conclusion"]) == ("upload 20 Mbit/s" in data["experiment"]["Network"]) == bool(upload)
    )
    assert [row["lead"] for row in data["assumptions"]] == [slow["lead"], fast["lead"]]
