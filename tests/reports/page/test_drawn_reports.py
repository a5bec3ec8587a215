"""On drawn sweeps, every time in a report is that of ``simdist retime``, and every winner has the least of them.

``SIMDIST_REPORT_DRAWS=300`` draws more sweeps.
"""

import csv
import json
import math
import os
import re
import warnings
from functools import cache

import numpy as np
import pytest
from matplotlib import pyplot

import simdist
from simdist._src.base.settings.units import parse_rate, parse_time
from simdist._src.frontend.commands import report_command
from simdist._src.reports.compare.link_map import extend_curve
from simdist._src.reports.compare.link_surface import ACCURACY
from simdist._src.reports.figures.comparison import FIGURE_BUILDERS
from simdist._src.reports.page import html_report
from simdist._src.runs.storage.labels import rate_label
from tests.reports.page.drawn_sweeps import STEPS, draw_sweep, read_settings, time_to_target
from tests.reports.page.repeated_reports import share_one_site_plans
from tests.runs import resumed_runs

call = resumed_runs.call
DRAWS = int(os.environ.get("SIMDIST_REPORT_DRAWS", "3"))
QUICK_SEED = 1
#: In these sweeps, transfers contend for small TCP windows, so that times are hard to interpolate.
IRREGULAR_SEEDS = (100, 187)
SEEDS = sorted({*range(DRAWS), *IRREGULAR_SEEDS})
#: The errors of times that are interpolated along a line, and of those of event-driven runs from their first cycles.
LINE_ERROR = 3e-3
CYCLE_ERROR = 0.05


class Report:
    """The outputs of one report, beside the retimings that they must agree with."""

    def __init__(self, sweep, data, text):
        self.sweep = sweep
        self.data = data
        self.text = text
        self.target = data["target"]["loss"]
        self.labels = [label for label, runs in sweep.runs.items() if all(run.record.finished for run in runs)]
        self.rates = [parse_rate(name.replace(" ", "")) for name in [*data["whole_runs"][0]][1:]]
        page = (sweep.folder / "report.html").read_text("utf-8")
        self.page = json.loads(re.search(r'id="data".*?>(.*?)</script>', page, re.DOTALL)[1])
        self.settings = read_settings(data)
        self.retime = cache(self._retime)

    def _retime(self, label, rate, *changes):
        changed = dict(changes)
        replaced = "overlap." if "overlap.policy" in changed else "no key"
        kept = {key: value for key, value in self.settings.get(label, {}).items() if not key.startswith(replaced)}
        return self.sweep.retime(label, rate, kept | changed)

    def time(self, label, rate, *changes, target=None):
        return time_to_target(self.retime(label, rate, *changes), target or self.target)

    def time_run(self, label, rate):
        return np.mean([table.simulated_seconds.iloc[-1] for table in self.retime(label, rate)])

    def list_points(self):
        return [(label, rate) for label in self.labels for rate in self.rates]

    def check_leaders(self, names, rate, cost=0.0):
        """The fastest choice is among ``names``, and none of them is slower by more than the fraction ``cost``."""
        times = {label: self.time(label, rate) for label in self.labels}
        if alone := self.data.get("one_site"):
            times[f"{alone['method']}, one site alone"] = alone["seconds"]
        named = [times[name] for name in names]
        assert min(named) == pytest.approx(min(times.values()), rel=LINE_ERROR), (names, rate, times)
        assert max(named) <= (1 + cost + LINE_ERROR) * min(times.values()), (names, rate, times)


def find_row(rows, label):
    [row] = [row for row in rows if row["method"] == label]
    return row


def assert_printed(text, seconds):
    """Check a time with its unit, up to the last printed digit."""
    number, unit = re.match(r"([\d.,]+) ?([a-zµ]+)", text).groups()
    size = parse_time(f"1{unit.replace('µ', 'u')}")
    assert abs(float(number.replace(",", "")) - seconds / size) <= 0.51 * 10 ** -len(number.partition(".")[2]), text


def check_settings(report):
    """A report changes no run's buckets, and no shared policy that treats all methods alike."""
    overlaps = {label: runs[0].settings["overlap"] for label, runs in report.sweep.runs.items()}
    for label, changes in report.settings.items():
        assert "overlap.buckets" not in changes or overlaps[label]["policy"] != "dataflow"
        is_shared = all(other == overlaps[label] for other in overlaps.values())
        assert "overlap.policy" not in changes or not is_shared or overlaps[label]["policy"] == "fsdp"
    assert re.search(r"Network: .* Overlap: ", " ".join(report.text.split()))


def check_tables(report, folder):
    stored = [*csv.DictReader((folder / "times.csv").read_text("utf-8").splitlines())]
    markdown = (report.sweep.folder / "figures" / "tables.md").read_text("utf-8").partition("of whole runs:")[2]
    for label, rate in report.list_points():
        column = rate_label(rate)
        whole = report.time_run(label, rate)
        assert find_row(report.data["whole_runs"], label)[column] == pytest.approx(whole, rel=1e-9)
        cells = re.search(rf"^\| {label} +\|(.*)", markdown, re.MULTILINE)[1].split("|")
        assert_printed(cells[report.rates.index(rate)].strip(), whole)
        if math.isfinite(seconds := report.time(label, rate)):
            assert find_row(report.data["times"], label)[column] == pytest.approx(seconds, rel=1e-9)
            assert float(find_row(stored, label)[column]) == pytest.approx(seconds, rel=1e-9)
        if taken := report.settings and find_row(report.data["timing_settings"], label).get(column):
            check_buckets(report, label, rate, taken)
    for row in report.data["bandwidth_within"]:
        if row["run"] in report.labels:
            step = report.retime(row["run"], report.rates[-1])[0].simulated_seconds.iloc[-1] / STEPS
            assert parse_time(row["step on a free network"]) <= 1.01 * step


def check_buckets(report, label, rate, taken):
    """The number that the report names gives the time of ``auto``, unless the warm-up takes another."""
    if taken != "–" and label != "PowerSGD":
        assert report.time(label, rate, ("overlap.buckets", int(taken))) == pytest.approx(report.time(label, rate))


def check_step_curves(report):
    rows = [*csv.DictReader((report.sweep.folder / "figures" / "step_vs_bandwidth.csv").read_text().splitlines())]
    for label in report.labels:
        row = report.sweep.draw.choice([row for row in rows if row["run"] == label and "inf" not in row.values()])
        step = report.retime(label, float(row["bandwidth_bit_per_second"]))[0].simulated_seconds.iloc[-1] / STEPS
        assert float(row["step_seconds"]) == pytest.approx(step, rel=CYCLE_ERROR if label == "Gossip" else 1e-4)


def check_terminal(report):
    header, _, *rows = re.search(r"^method  .*?(?=^Bytes are)", report.text, re.MULTILINE | re.DOTALL)[0].splitlines()
    rates = [parse_rate(name.replace(" ", "")) for name in re.findall(r"[\d.]+ \w+/s", header)]
    for label in report.labels:
        [cells] = [re.split(r"  +", row) for row in rows if row.startswith(f"{label}  ")]
        for cell, rate in zip(cells[-len(rates) :], rates, strict=True):
            if math.isfinite(seconds := report.time(label, rate)):
                assert_printed(cell, seconds)


def check_misses(report):
    missed = {label for label in report.labels if math.isinf(report.time(label, report.rates[0]))}
    missed |= report.sweep.runs.keys() - {*report.labels}
    assert report.data["missed"].keys() == missed
    conclusion = report.data["conclusion"]
    assert all(label in conclusion for label in missed) or "No method reaches" in conclusion


def check_winners(report):
    for fastest in report.data["fastest"]:
        middle = float(f"{(fastest['from'] * fastest['to']) ** 0.5:.4g}")
        for rate in (middle, *(rate for rate in report.rates if fastest["from"] <= rate <= fastest["to"])):
            report.check_leaders(fastest["methods"], rate, fastest["tie_cost"] or 0.0)
    for row in report.data["winners"]:
        if found := re.fullmatch(rf"first to loss {report.target:.4g}, at (.*)", row["question"]):
            report.check_leaders([row["ahead"]], parse_rate(found[1].replace(" ", "")))


def list_timed_lines(stop):
    return [line for line in stop["lines"] if not (line["isMissed"] or "method" in line)]


def check_time_figure(report, axes):
    size = parse_time(
        "1" + re.match(r"Simulated (\w+)", axes.get_ylabel())[1].replace("seconds", "s").replace("milli", "m")
    )
    for line in (line for line in axes.lines if line.get_label() in report.labels):
        expected = [report.time(line.get_label(), rate) for rate in line.get_xdata()]
        assert size * line.get_ydata() == pytest.approx(expected, rel=1e-9)


def check_loss_figure(report, figure):
    for axes in figure.axes:
        rate = parse_rate(re.search(r"[\d.]+ \w+/s", axes.get_title())[0].replace(" ", ""))
        ends = {line.get_label(): line.get_xdata()[-1] for line in axes.lines if line.get_label() in report.labels}
        assert ends.keys() == {*report.labels}
        scales = [report.time_run(label, rate) / end for label, end in ends.items()]
        assert any(scales == pytest.approx([unit] * len(scales)) for unit in (1e-6, 1e-3, 1, 60, 3600))


def check_page(report):
    for stop in report.page["stops"]:
        for line in list_timed_lines(stop):
            points = line["points"]
            for rate, seconds in points[:: max(1, len(points) // 3)] if stop["loss"] == report.target else points[:1]:
                assert seconds == pytest.approx(report.time(line["name"], rate, target=stop["loss"]), rel=1e-4)
    for line in (line for line in report.page["curves"]["lines"] if line["name"] in report.labels):
        ends = {rate: own[-1] for rate, own in zip(line["rates"], line["seconds"], strict=True)}
        for rate in (*report.rates, line["rates"][len(ends) // 2]):
            assert ends[rate] == pytest.approx(report.time_run(line["name"], rate), rel=1e-4)


def check_alternatives(report):
    stated = {one["name"]: one["settings"] for one in report.data["alternatives"]}
    for alternative in report.page["alternatives"]:
        settings = stated[alternative["name"]]
        # Another policy has other connections, which matter only on links that are long enough for a TCP window.
        if settings and ("overlap.policy" not in settings or report.sweep.latency < 4.5e-4):
            for line in list_timed_lines(alternative["stops"][report.page["start"]]):
                rate, seconds = report.sweep.draw.choice(line["points"])
                error = CYCLE_ERROR if line["name"] == "Gossip" else LINE_ERROR
                assert seconds == pytest.approx(report.time(line["name"], rate, *settings.items()), rel=error), settings


def interpolate(method, index, rate, latency):
    """Return one of a method's fitted times on a link, as ``link.js`` does."""
    terms = np.array([1, 1 / rate, latency])
    total = 0.0
    for patches in method["parts"]:
        covering = [patch["planes"] for patch in patches if (np.array(patch["borders"]) @ terms >= 0).all()]
        total += np.min([(np.array(planes, dtype=float)[:, :, index] @ terms).max() for planes in covering] or [np.nan])
    return total


def check_typed_links(report):
    draw = report.sweep.draw
    links = report.page["links"] or {}
    for method in links.get("methods", ()):
        if indices := method["targets"][report.page["start"]]:
            lines = report.page["stops"][report.page["start"]]["lines"]
            [curve] = [dict(line["points"]) for line in lines if line["name"] == method["name"]]
            for _ in range(2):
                rate = float(f"{10 ** draw.uniform(6, 10):.3g}")
                latency = float(f"{10 ** draw.uniform(-4, -1):.3g}")
                fitted = math.exp(np.mean([math.log(interpolate(method, at, rate, latency)) for at in indices]))
                link = np.array([rate, latency])
                seconds, _ = extend_curve(curve, links["start"][1], method["smooth"], fitted, *link)
                expected = report.time(method["name"], rate, ("network.latency", latency / report.sweep.route_links))
                assert math.isnan(seconds) or seconds == pytest.approx(expected, rel=ACCURACY), (rate, latency)


def check_api(report):
    results = simdist.load(report.sweep.folder).retime(report.sweep.grid)
    frame = results.time_to_target(report.target)
    for (label, rate), rows in frame[frame.method.isin(report.labels)].groupby(["method", "bandwidth"]):
        seconds = math.exp(np.log(rows.seconds.fillna(math.inf)).mean())
        assert seconds == pytest.approx(report.time(label, rate), rel=1e-9)
    for (low, high), rows in results.fastest(report.target).groupby(["from", "to"]):
        for rate in (rate for rate in report.rates if low <= rate <= high):
            report.check_leaders(rows.method, rate, rows.tie_cost.fillna(0).max())
        assert all(label in rows.missed.iloc[0] for label in report.data["missed"])
    check_loss_figure(report, results.plot.loss_vs_time().figure)
    check_time_figure(report, results.plot.time_vs_bandwidth(target=report.target))


@pytest.mark.parametrize("seed", [pytest.param(n, marks=[pytest.mark.slow] * (n != QUICK_SEED)) for n in SEEDS])
def test_a_report_agrees_with_retimings(seed, call, tmp_path, monkeypatch):
    warnings.filterwarnings("ignore", category=UserWarning)  # on the drawn settings, and on unequal conditions
    sweep = draw_sweep(seed, tmp_path / "runs")
    figures = {}
    data = {}

    def keep_data(*arguments):
        """Keep what ``--json`` would print in place of the text."""
        data.update(html_report.build_report_data(*arguments))
        return data

    def draw_figures(comparison, *_):
        figures.update(
            {name: FIGURE_BUILDERS[name](comparison).figure for name in ("time_vs_bandwidth", "loss_vs_time")}
        )
        return []

    monkeypatch.setattr(html_report, "draw_all", draw_figures)
    share_one_site_plans(monkeypatch)
    monkeypatch.setattr(report_command, "build_report_data", keep_data)
    status, text, notes = call("report", sweep.folder, "--csv", tmp_path / "csv", *sweep.list_options())
    assert status == 0, notes
    report = Report(sweep, data, text)
    check_tables(report, tmp_path / "csv")
    check_time_figure(report, figures["time_vs_bandwidth"].axes[0])
    check_loss_figure(report, figures["loss_vs_time"])
    for check in (check_settings, check_terminal, check_misses, check_winners, check_step_curves):
        check(report)
    for check in (check_page, check_alternatives, check_typed_links):
        check(report)
    if not sweep.link:
        check_api(report)
    pyplot.close("all")
