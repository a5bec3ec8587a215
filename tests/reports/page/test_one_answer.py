"""Every output of a report gives the same target, winners and crossovers, and they are those of retimed runs."""

import csv
import html
import random
import re
import shutil

import pytest
from matplotlib import pyplot
from matplotlib.colors import to_hex

import simdist
from simdist._src.base.settings.units import parse_rate
from simdist._src.frontend.commands.report_command import report_command
from simdist._src.reports.figures import comparison as figures
from simdist._src.reports.figures.fastest_ranges import TIE_COLOR
from simdist._src.reports.page import html_report
from simdist._src.reports.simulation.report_runs import prepare_report_runs
from simdist._src.runs.site_options import NO_SITES
from tests.reports.page.planned_runs import OPTIMIZERS, plan_run, retime_to_target
from tests.reports.page.repeated_reports import print_latex, share_one_site_plans
from tests.runs.resumed_runs import keep_figures, report_quickly

RATES = [1e6, 1e8, 1e10]
REQUESTS = [
    {},
    {"overlap.policy": "fsdp"},
    {"network.latency": "500us"},
    {"compute.mfu": 0.005, "overlap.policy": "fsdp"},
]


def normalize(name):
    return "tie" if " or " in name else name.strip("“” ").replace(" on one site", ", one site")


def read_ranges(lines):
    """Return the winner of each range, or ``tie``, and the limits between them, given (span, names) for each."""
    ends = [parse_rate(span.partition(" to ")[2].partition(" (")[0].replace(" ", "")) for span, _ in lines]
    return [normalize(names) for _, names in lines], ends[:-1]


def read_text(text):
    target = float(re.search(r"Fastest to validation loss ([\d.]+),", text)[1])
    return target, *read_ranges(
        re.findall(r"^  (\S+ \S+ to \S+ \S+(?: \(.*?\))?) +(.+?)(?:  .*)?$", text, re.MULTILINE)
    )


def read_page(page):
    conclusion = html.unescape(re.search(r'<div id="conclusion">(.*?)</div>', page, re.DOTALL)[1])
    target = float(re.search(r"Fastest to validation loss ([\d.]+),", conclusion)[1])
    return target, *read_ranges(re.findall(r">([^<>]+)</dt><dd><b>(.+?)</b>", conclusion))


def read_figure(axes):
    """Return the winners by the color of each shaded range, because narrow ones have no name."""
    [legend] = axes.figure.legends
    entries = zip(legend.legend_handles, legend.get_texts(), strict=True)
    names = {to_hex(line.get_color()): text.get_text().replace("\n", " ") for line, text in entries}
    names[TIE_COLOR] = "tie"
    shaded = [patch for patch in axes.patches if patch.get_gid() == "range"]
    target = float(re.search(r"loss ([\d.]+)", axes.get_ylabel())[1])
    return target, [names[to_hex(one.get_facecolor())] for one in shaded], [one.get_x() for one in shaded[1:]]


def read_csv(path):
    return list(csv.DictReader(path.read_text("utf-8").splitlines()))


def find_leaders(data, rate):
    return [label for one in data["fastest"] if one["from"] <= rate <= one["to"] for label in one["methods"]]


@pytest.mark.cover(1, ids=["2", "5"])  # with and without a shared target
@pytest.mark.filterwarnings("ignore:Not compared alike")  # the policy fsdp holds Orth-Dion's factors back
@pytest.mark.parametrize("seed", [pytest.param(seed, marks=[pytest.mark.slow] * (seed != 2)) for seed in range(8)])
def test_every_output_gives_the_same_answer(seed, tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")  # so that each range has one line
    draw = random.Random(seed)
    # With every second seed, only the baseline reaches its own final loss.
    is_shared = seed % 2 == 0
    floors = [1.0, *(draw.uniform(1.2, 1.4) if is_shared else draw.uniform(0.7, 0.9) for _ in range(2))]
    folder = tmp_path / "runs"
    runs = {
        label: plan_run(folder, label, draw.uniform(0.02, 0.03), floor)
        for label, floor in zip(OPTIMIZERS, floors, strict=True)
    }
    # More bandwidths are stored under other settings than the report asks for.
    simdist.retime(folder, {"network.latency": "1ms", "network.bandwidth": [1e5, 1e6, 1e7, 1e9]})
    request = REQUESTS[(seed // 2 + 1) % len(REQUESTS)]
    grid = {"network.bandwidth": RATES, **{key: [value] for key, value in request.items()}}
    drawn = {}

    def draw_main_figures(comparison, *_):
        drawn.update({one.name: one for one in figures.draw_selected(comparison, ["time_vs_bandwidth"], None)})
        return [*drawn.values()]

    report_quickly(monkeypatch)
    share_one_site_plans(monkeypatch)
    monkeypatch.setattr(html_report, "draw_all", draw_main_figures)
    prepare_report_runs([folder], folder, NO_SITES, {}, grid, print)
    capsys.readouterr()
    data = report_command([folder], None, csv=tmp_path / "csv", retime=grid)
    page = (folder / "report.html").read_text("utf-8")
    stated = [row for row in read_csv(tmp_path / "csv" / "assumptions.csv") if row["assumption"] == "as stated"]
    results = simdist.load(*(run.folder for run in runs.values())).retime(grid)
    frame = results.fastest()
    assert all(span in data["conclusion"] and "bit/s" in span for span in frame["range"])
    for method, note in zip(frame["method"], frame["note"], strict=True):
        assert (method.partition(",")[0] in note) == ("one site" in method)

    answer = (data["target"]["loss"], [normalize(" or ".join(one["methods"])) for one in data["fastest"]], [])
    target, winners, crossovers = answer
    crossovers += [one["to"] for one in data["fastest"][:-1]]
    assert len(winners) > 1
    assert ("baseline_loss" in data["target"]) == is_shared
    by_end = frame.groupby("to").method.agg(" or ".join)
    outputs = {
        "text": read_text(capsys.readouterr().out),
        "conclusion": read_text(data["conclusion"]),
        "page": read_page(page),
        "figure": read_figure(drawn["time_vs_bandwidth"].figure.axes[0]),
        "csv": (
            float(stated[0]["target"].split()[-1]),
            [normalize(row["fastest"]) for row in stated],
            [float(row["to"]) for row in stated[:-1]],
        ),
        "frame": (frame.target[0], [*map(normalize, by_end)], [*by_end.index[:-1]]),
        "plot": read_figure(results.plot.time_vs_bandwidth()),
        "speedup": read_figure(results.plot.speedup_vs_bandwidth()),
    }
    pyplot.close("all")
    for name, output in outputs.items():
        digits = 0.35 if name in ("text", "conclusion", "page") else 1e-6  # a crossover may have one digit
        assert output == (pytest.approx(target, rel=5e-4), winners, pytest.approx(crossovers, rel=digits)), name

    # Tables name a winner at each bandwidth.
    times = read_csv(tmp_path / "csv" / "times.csv")
    latex = read_latex([folder], grid, capsys)
    seconds = results.time_to_target()
    assert {*seconds.target} == {target}
    best = [row for row in data["winners"] if row["question"].startswith(f"first to loss {target:.4g},")]
    for at, (rate, column) in enumerate(zip(RATES, ("1 Mbit/s", "100 Mbit/s", "10 Gbit/s"), strict=True)):
        expected = best[at]["ahead"]
        assert min(times, key=lambda row: float(row[column]))["method"] == expected in find_leaders(data, rate)
        assert min(latex, key=lambda row: float(row[at - 3].replace(",", "")))[0] == expected
        for row in (row for row in times if row["method"] in runs):
            retimed = retime_to_target(runs[row["method"]], target, rate, request)
            [own] = seconds.seconds[(seconds.method == row["method"]) & (seconds.bandwidth == rate)]
            assert float(row[column]) == pytest.approx(retimed) == own

    def simulate(label, rate):
        return retime_to_target(runs[label], target, rate, request) if label in runs else data["one_site"]["seconds"]

    for one in data["crossovers"]:
        low, high = one["interval"]
        assert not low or simulate(one["below"], low) < simulate(one["above"], low)
        assert not high or simulate(one["below"], high) > simulate(one["above"], high)
        assert simulate(one["below"], one["bandwidth"]) == pytest.approx(simulate(one["above"], one["bandwidth"]), 0.01)


def read_latex(paths, grid, capsys):
    """Return the cells of each row of the table for a paper."""
    print_latex(paths, retime=grid)
    body = capsys.readouterr().out.partition("\\midrule\n")[2].partition("\\bottomrule")[0]
    body = re.sub(r"\\textbf\{(.*?)\}", r"\1", body)
    return [[cell.strip(" \\") for cell in line.split("&")] for line in body.splitlines()]


@pytest.mark.slow
def test_a_report_leaves_no_figure_of_an_earlier_target(write_run, tmp_path, monkeypatch):
    keep_figures(monkeypatch, "*_vs_bandwidth")
    write_run("a", retimed=RATES)
    write_run("b", optimizer="dion", floor=1.3, sent=1e5, retimed=RATES)
    report_command([tmp_path], None)
    figure = tmp_path / "figures" / "time_vs_bandwidth.png"
    mine = shutil.copy(figure, figure.with_name("loss_vs_bandwidth.png"))  # the page has this figure, but no file
    report_command([tmp_path], None, target=0.5)
    assert [*figure.parent.glob("*_vs_bandwidth.*")] == [mine]
