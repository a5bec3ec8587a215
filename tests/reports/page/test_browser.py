"""The HTML report in headless Chromium: its first screen, its controls, and its layout at several widths."""

from __future__ import annotations

import html
import json
import math
import os
import random
import re
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from simdist._src.reports.compare.comparison import Alternative, Comparison
from simdist._src.reports.compare.interpolation import interpolate_seconds
from simdist._src.reports.compare.losses_in_time import (
    choose_time_limit,
    list_time_limits,
    measure_losses,
    measure_one_site_loss,
)
from simdist._src.reports.compare.metric_targets import parse_target
from simdist._src.reports.compare.one_site import OneSiteTimes
from simdist._src.reports.compare.target_stops import choose_target_stops
from simdist._src.reports.compare.verdict import describe_tie_cost
from simdist._src.reports.figures.comparison import FIGURE_BUILDERS
from simdist._src.reports.page import html_report
from simdist._src.reports.page.explorer_data import build_explorer_data
from simdist._src.reports.page.headline import build_headline_table, state_conclusion
from simdist._src.reports.page.html_report import compare, write_report
from simdist._src.runs.storage.perfetto import LINK_LOAD_KEY

DION = "Dion <b>& 5%</b>"


@pytest.fixture
def page():
    """Yield an offline browser tab of 1280 x 800 pixels; a script error or a blocked request fails the test."""
    from playwright.sync_api import sync_playwright

    executable = shutil.which("chromium") or shutil.which("google-chrome")
    if executable is None:
        (pytest.fail if os.environ.get("CI") else pytest.skip)("Chromium is not on PATH")
    flags = ["--disable-gpu", "--disable-quic", "--host-resolver-rules=MAP * ~NOTFOUND"]
    errors = []
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=executable, args=flags) as browser:
        tab = browser.new_page(viewport={"width": 1280, "height": 800}, offline=True)
        tab.on("pageerror", lambda error: errors.append(error.message))
        tab.on("console", lambda message: message.type == "error" and errors.append(message.text))
        yield tab
    assert errors == []


@pytest.mark.slow
def test_report_in_a_browser(write_run, tmp_path, page, monkeypatch):
    events = [
        {"ph": "M", "name": "thread_name", "tid": 0, "args": {"name": "compute"}},
        {"ph": "X", "name": "forward", "pid": 0, "tid": 0, "ts": 0, "dur": 10, "args": {"step": 1}},
    ]
    for seed in range(5):
        # Dion sends less, but levels off at a higher loss.
        for label, sent, floor in (("AdamW", 4e6, 1.0), (DION, 4e5, 1.3)):
            settings, rate = {"seed": seed, "label": label}, 0.02 + 0.001 * seed
            folder = write_run(
                f"{label[0]}{seed}", sent=sent, floor=floor, rate=rate, retimed=(1e7, 1e10), settings=settings
            )
            (folder / "trace.json").write_text(
                json.dumps({"traceEvents": events, "otherData": {LINK_LOAD_KEY: {"a->b": 40.0}}})
            )
            summary = json.loads((folder / "summary.json").read_text())
            (folder / "summary.json").write_text(json.dumps({**summary, "bottleneck_bytes_per_step": sent}))
    comparison = replace(compare([tmp_path], 2.0), alone={"AdamW": OneSiteTimes(4, 0.1 * np.arange(1, 201))})
    monkeypatch.setattr(html_report, "draw_all", lambda *_: [FIGURE_BUILDERS["time_vs_bandwidth"](comparison)])
    page.goto(write_report(comparison, tmp_path).as_uri())
    check_first_screen(page)
    check_pair(page, move_target(page, comparison, 1.4))
    page.click("#sliders button")
    check_targets(page, comparison)
    check_downloads(page, comparison, tmp_path)
    check_curves(page)
    check_losses_in_time(page, comparison)
    check_address(page)
    check_step_breakdown(page)
    check_tables(page)
    check_layout(page)
    check_focus(page)


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("has_losses", [True, False])
def test_the_page_switches_between_assumptions(write_run, tmp_path, page, monkeypatch, has_losses):
    for folder, seconds in (("stated", 0.02), ("varied", 0.005)):
        write_run(f"{folder}/a", retimed=(1e7, 1e10))
        write_run(f"{folder}/b", optimizer="dion", sent=1e5, flop_seconds=seconds, retimed=(1e7, 1e10))
    monkeypatch.setattr(Comparison, "lacks_losses", not has_losses)
    varied = compare([tmp_path / "varied"])
    stated = replace(compare([tmp_path / "stated"]), alternatives=[Alternative("with <i>x</i>", {"a.b": 1}, varied)])
    monkeypatch.setattr(html_report, "draw_all", lambda *_: [])
    page.goto(write_report(stated, tmp_path).as_uri())
    for option, heading, expected in (
        (1, ["With", "<i>x</i>"], varied),
        (0, [], stated),
        (1, ["With", "<i>x</i>"], varied),
    ):
        page.get_by_label("Assumptions").select_option(index=option)
        assert read_conclusion(page) == [*heading, *state_conclusion(expected).split()]
        cells = [text for row in build_headline_table(expected).texts for text in row]
        assert page.locator("#headline td").all_inner_texts() == cells
        if has_losses:
            shapes = page.locator("#race .drawn").evaluate("chart => chart.layout.shapes")
            assert [one["x1"] for one in shapes if one.get("name") == "range"] == pytest.approx(
                [one.high for one in expected.ranges]
            )
            end = page.locator("#curves .drawn").evaluate("chart => chart.data.at(-1).x.at(-1)")
            assert end == pytest.approx(expected.timings.steps[expected.runs[1]][1e7]["simulated_seconds"][-1])
    assert "--retime a.b=1" in page.inner_text("#results")
    if has_losses:  # the assumption, the target and the link keep each other
        expected = replace(varied, target=move_target(page, stated, 2.0).target)
        page.get_by_label("Your bandwidth").fill("1 Gbit/s")
        assert "bandwidth=1000Mbit/s&target=2&assumptions=with" in page.url
        assert "validation loss 2 with <i>x</i>" in page.inner_text("#conclusion")
        check_agreement(page, expected, 1e9)
        times = page.locator("#headline td:last-child").evaluate_all("all => all.map(cell => +cell.dataset.value)")
        assert times == pytest.approx([curve[1e10] for curve in expected.time_curves.values()])
        page.get_by_label("Assumptions").select_option(index=0)
        assert "bandwidth=1000Mbit/s&target=2&assumptions=asstated" in page.url


@pytest.mark.slow
def test_the_page_finds_the_ranges_and_crossovers_that_python_finds(write_run, tmp_path, page, monkeypatch):
    monkeypatch.setattr(html_report, "draw_all", lambda *_: [])
    for seed in range(6):
        draw = random.Random(seed)
        for at, name in enumerate("abcde"):
            costs = {"sent": 10 ** (draw.uniform(6, 7) - at / 2), "flop_seconds": draw.uniform(0.01, 0.015) + at / 200}
            for own in range(1 + seed % 3):
                curve = {"rate": draw.uniform(0.02, 0.021), "floor": draw.uniform(1, 1.01) + at / 50}
                rates = (1e6, 1e7, 1e9, 1e10)[seed % 2 :]
                write_run(
                    f"{seed}/{name}{own}", optimizer=name, retimed=rates, settings={"seed": own}, **costs, **curve
                )
        alone = {"a": OneSiteTimes(4, draw.uniform(0.03, 0.06) * np.arange(1, 201))}
        comparison = replace(compare([tmp_path / str(seed)], 2.0), alone=alone)
        page.goto(write_report(comparison, tmp_path / str(seed)).as_uri())
        for loss in draw.sample(choose_target_stops(comparison)[:8], 2):
            rate = float(f"{10 ** draw.uniform(7, 10):.2g}")
            page.get_by_label("Your bandwidth").fill(f"{rate / 1e6}")
            check_agreement(page, move_target(page, comparison, loss), rate)


@pytest.mark.slow
def test_the_page_shows_an_upper_bound_as_one(write_run, tmp_path, page, monkeypatch):
    monkeypatch.setattr(html_report, "draw_all", lambda *_: [])
    write_run("a", retimed=(1e7, 1e10))
    write_run("b", optimizer="dion", sent=1e5, flop_seconds=0.02, floor=1.1, retimed=(1e7, 1e10))
    page.goto(write_report(compare([tmp_path], 100.0), tmp_path).as_uri())
    assert "at most" in page.inner_text("#answer b >> xpath=..").partition(";")[0]
    assert page.inner_text("#link tbody").count("≤") == 2
    assert read_crossovers(page) == []


def check_agreement(page, comparison, rate):
    """The sentence, the table and the chart show the verdicts of a comparison, or of its plans."""
    race = comparison.race
    verdict = race.decide_at(rate)
    named = page.inner_text("#answer b").removesuffix(" tie").replace(" on one site", ", one site")
    assert re.split(", (?!one site)| and ", named) == [*verdict.leaders]
    assert (describe_tie_cost(verdict.regret, len(verdict.leaders)) in page.inner_text("#answer")) == verdict.is_tie
    rows = page.locator("#link tbody tr").evaluate_all(
        "rows => rows.map(row => [row.dataset.name, row.cells[1].dataset.value])"
    )
    expected = {label: interpolate_seconds(curve, [rate])[0] for label, curve in race.curves.items()}
    assert {name: float(value) for name, value in rows if name in expected} == pytest.approx(expected)
    if len(race.curves) < 2:
        return
    layout = page.locator("#race .drawn").evaluate("chart => chart.layout")
    shaded = [[one["x0"], one["x1"]] for one in layout["shapes"] if one.get("name") == "range"]
    assert shaded == [pytest.approx([one.low, one.high], rel=1e-5) for one in race.ranges]
    assert [one["x0"] for one in layout["shapes"] if one.get("name") == "selected"] == [rate]


def read_crossovers(page):
    notes = page.locator("#race .drawn").evaluate("chart => chart.layout.annotations")
    return [html.unescape(one["text"]) for one in notes if one.get("name") == "crossover"]


def enter_link(page, rate, latency):
    """Type a link, and return the table's values by method."""
    for label, text in (("Your bandwidth", rate), ("One-way latency", latency)):
        if (field := page.get_by_label(label)).input_value() != text:  # each entry draws all charts
            field.fill(text)
    read = "rows => rows.map(row => [row.dataset.name, [...row.cells].slice(1).map(cell => +cell.dataset.value)])"
    return dict(page.locator("#link tbody tr").evaluate_all(read))


def check_drawn_links(page, own, rates):
    """No worse link is faster, and no range or crossover depends on the typed bandwidth.

    The links cross the report's ``own`` latency and the lower of its ``rates``, where the simulated times end.
    """
    draw = random.Random(0)
    bandwidths = [10 ** draw.uniform(*np.log10(rates)), rates[0], 0.999 * rates[0]]
    latencies = [own, 1.001 * own, own * 10 ** draw.uniform(0.1, 2)]
    times = {}
    for latency in latencies:
        shown = set()
        for rate in bandwidths:
            for name, (seconds, _, *shares) in enter_link(page, f"{rate / 1e6}", f"{1e3 * latency}").items():
                times.setdefault(name, []).append(seconds)
                assert sum(shares) == 100 or "one site" in name
            shown.add((page.inner_text("#conclusion"), *read_crossovers(page)))
        assert len(shown) == 1
    for name, seconds in times.items():
        logs = np.log(seconds).reshape(len(latencies), -1)
        assert min(np.diff(logs, axis=0).min(), np.diff(logs, axis=1).min()) > -1e-7, name
        assert (logs[1] - logs[0]).max() < 0.0011, name


def check_pair(page, comparison):
    """A crossover has one value: in the chart of all methods, in that of the pair, and in the pair's sentence."""
    [crossover] = comparison.race.select([DION, "AdamW"]).crossovers
    marked = ["Faster than AdamW below", f"{DION}: {crossover.text}"]
    assert read_crossovers(page) == marked
    page.locator("#pair select").first.select_option(label=DION)
    assert read_crossovers(page) == marked
    assert f"to {crossover.text}; AdamW is faster" in page.inner_text("#pair p")
    assert "one site" not in page.text_content("#race .legend")
    page.reload()
    page.locator("#pair p", has_text=crossover.text).wait_for()
    page.locator("#pair select").first.select_option(index=0)


def check_first_screen(page):
    """The winners on slow and fast links need no scrolling, nor do the answer and the chart on a desktop."""
    page.locator("#answer b").wait_for()
    for width, height, others in ((390, 640, []), (1024, 640, ["#answer"]), (1280, 800, ["#answer", "#race .drawn"])):
        page.set_viewport_size({"width": width, "height": height})
        for selector in ("#sliders", "#conclusion dl", *others):
            box = page.locator(selector).bounding_box()
            assert 0 < box["y"] < box["y"] + box["height"] <= height, (width, selector)
    assert DION in page.locator("#race .legendtext").all_text_contents()
    assert page.locator("#race .modebar-btn").count() == 5  # none that uploads the chart


def move_target(page, comparison, loss):
    """Move the slider to ``loss``, and return the comparison that ``--target`` gives for the value on the page."""
    page.get_by_role("slider", name="Target loss").fill(str(choose_target_stops(comparison).index(loss)))
    shown = page.locator("#sliders output").first.inner_text()
    return replace(comparison, target=parse_target(shown, comparison.shown_runs))


def check_targets(page, comparison):
    start, alone = page.inner_text("#conclusion"), "AdamW on one site alone"
    for loss, winners in ((1.2, [alone, alone, "AdamW"]), (1.4, [alone, DION, "AdamW"]), (3.0, [alone, DION, DION])):
        expected = move_target(page, comparison, loss)
        assert read_conclusion(page) == state_conclusion(expected).split()
        table = build_headline_table(expected)
        assert page.locator("#headline td").all_inner_texts() == [text for row in table.texts for text in row]
        assert ("not reached" in page.text_content("#race")) == (loss < 1.3)
        assert f"target {loss:g}" in page.text_content("#curves")
        drawn = page.locator("#race .drawn").evaluate("chart => [chart.data[0].y, chart.data.at(-3).y]")
        assert drawn == [pytest.approx([cell.value for cell in table.rows[row][-3:]], rel=1e-4) for row in (0, -1)]
        for rate, winner in zip((1e7, 1e8, 1e10), winners, strict=True):
            page.get_by_label("Your bandwidth").fill(f"{rate / 1e6}")
            assert page.inner_text("#answer b") == winner
            assert f"The final loss of {winner.removesuffix(' on one site alone')} is" in page.inner_text("#answer")
            check_agreement(page, expected, rate)
    page.click("#sliders button")
    assert page.inner_text("#conclusion") == start
    page.get_by_label("as speedup").check()
    dion = page.locator("#race .drawn").evaluate("chart => chart.data[3]")
    gain = comparison.mean_log_times["AdamW"] - comparison.mean_log_times[DION]
    assert dion["y"] == pytest.approx(np.exp(gain), rel=1e-3)
    assert dion["marker"]["symbol"] == "triangle-up"
    page.get_by_label("as speedup").uncheck()


def check_downloads(page, comparison, folder):
    def download(selector, button):
        with page.expect_download() as started:
            page.locator(selector).get_by_role("button", name=button).click()
        return started.value.path().read_bytes()

    table = build_headline_table(move_target(page, comparison, 1.5))
    assert download("#headline", "CSV").decode() == table.csv()
    assert download("#headline", "LaTeX").decode() == table.latex()
    assert b"validation loss 1.5" in download("#race", "SVG")
    assert not page.is_visible("#time_vs_bandwidth")  # it looks like the chart
    page.click("#static summary")
    assert b"<dc:title>simdist</dc:title>" in download("#time_vs_bandwidth", "SVG")
    for figure in ("#race", "#time_vs_bandwidth"):
        assert download(figure, "PNG").startswith(b"\x89PNG")


def check_zoom(page, chart):
    width = "chart => chart.layout.xaxis.range[1] - chart.layout.xaxis.range[0]"
    chart.scroll_into_view_if_needed()
    whole, box = chart.evaluate(width), chart.locator(".nsewdrag").bounding_box()
    for share, press in ((0.25, page.mouse.down), (0.5, page.mouse.up)):
        page.mouse.move(box["x"] + share * box["width"], box["y"] + box["height"] / 2, steps=2)
        press()
    assert chart.evaluate(width) == pytest.approx(whole / 4, rel=0.02)
    chart.get_by_label("Reset axes").click()
    assert chart.evaluate(width) == pytest.approx(whole)


def check_curves(page):
    chart = page.locator("#curves .drawn")
    assert "(s, log scale)at 10 Gbit/s" in chart.text_content()
    page.get_by_label("log x-axis").uncheck()
    assert "log scale" not in chart.text_content()
    check_zoom(page, chart)
    page.get_by_label("log y-axis").check()
    assert "log scale" in chart.text_content()
    top = chart.evaluate("chart => chart.layout.yaxis.range[1]")
    assert 3 < 10**top < 4
    page.get_by_label("from the first step").check()
    assert chart.evaluate("chart => chart.layout.yaxis.range[1]") > top
    final = 1 + 4 * sum(math.exp(-(0.02 + 0.001 * seed) * 200) for seed in range(5)) / 5
    for axis, end in (("slow-link bytes", 800), ("total bytes", 6.4), ("steps", 200)):  # MB, GB and steps
        page.get_by_label("Loss against").select_option(label=axis)
        line = chart.evaluate("chart => chart.data.find(trace => trace.name === 'AdamW')")
        assert (line["x"][-1], line["y"][-1]) == pytest.approx((end, final), rel=1e-4)
    chart.locator(".legendtoggle").last.click()
    chart.locator(".scatterlayer .trace").nth(3).wait_for(state="detached")  # a line and the edges of its band remain


def read_losses_in_time(page):
    """Return method -> bandwidth -> the loss that the chart draws, and whether it is final."""
    traces = page.locator("#within .drawn").evaluate("chart => chart.data.filter(one => one.text)")
    return {
        html.unescape(one["name"]): {
            rate: (loss, "mid" not in text) for rate, loss, text in zip(one["x"], one["y"], one["text"], strict=True)
        }
        for one in traces
    }


def check_losses_in_time(page, comparison):
    limits = list_time_limits(comparison)
    for at in (len(limits) // 3, limits.index(choose_time_limit(comparison)), len(limits) - 1):
        page.get_by_role("slider", name="Time limit").fill(str(at))
        drawn = read_losses_in_time(page)
        for method in comparison.shown:
            rates = [*drawn[method.label]]
            losses, is_final = measure_losses(comparison, method, limits[at], rates)
            values, finals = zip(*drawn[method.label].values(), strict=True)
            assert np.array(values, dtype=float) == pytest.approx(losses.mean, rel=2e-4, nan_ok=True)
            assert [*finals] == is_final.tolist()
        [alone] = measure_one_site_loss(comparison, limits[at]).values()
        last = page.locator("#within .drawn").evaluate("chart => chart.data.at(-1).y[0]")
        assert last == pytest.approx(alone.losses.mean[0], rel=1e-4)
        lowest = min(drawn, key=lambda label: drawn[label][1e10][0])
        assert page.inner_text("#lowest b").startswith(lowest)
        thick = page.locator("#within .drawn").evaluate(
            "chart => chart.data.filter(one => one.text && one.line.width > 2)"
        )
        assert lowest in [html.unescape(one["name"]) for one in thick]


def check_address(page):
    def read_controls():
        return page.locator(".slider output").all_inner_texts(), page.inner_text("#answer")

    before = read_controls()
    assert "bandwidth=10000Mbit/s&target=1.5&compare=allmethods" in page.url
    address = page.url
    page.goto(address.partition("#")[0] + "#bandwidth=10Mbit/s")  # changes only the fragment
    page.locator("#answer", has_text="10 Mbit/s").wait_for()
    page.goto("about:blank")
    page.goto(address)
    page.locator("#answer", has_text="10 Gbit/s").wait_for()
    assert read_controls() == before


def check_step_breakdown(page):
    section = page.locator("#inside")
    section.locator("summary").click()
    assert "100 Mbit/s" in section.locator("h3").first.inner_text()
    assert "a to b, is at 40%" in section.inner_text()
    check_zoom(page, section.locator(".drawn").first)
    section.get_by_label("Method").select_option(label=DION)
    for grouping in ("purpose", "axis"):
        section.get_by_label(grouping, exact=True).uncheck()
    assert section.locator(".bars td").all_inner_texts()[:2] == ["all", "400 kB"]


def check_tables(page):
    for first in ("AdamW, one site alone", "AdamW"):
        page.locator("#headline th", has_text="slow-link bytes").click()
        assert page.locator("#headline td").first.inner_text() == first
    page.click("#tables > summary")
    page.click("#runs summary")
    page.fill("#runs input", "dion")
    assert page.locator("#runs tbody tr:visible").count() == 5


def check_layout(page):
    page.add_script_tag(path=Path(__file__).with_name("page_check.js"))
    page.locator("body > details, #tables > details").evaluate_all("all => all.forEach(each => { each.open = true; })")
    assert "`" not in page.inner_text("body")
    page.get_by_label("Loss against").select_option(index=0)
    page.get_by_label("log x-axis").check()
    for width in (360, 900, 1366):
        page.set_viewport_size({"width": width, "height": 800})
        for chart in page.locator(".drawn").all():
            chart.locator(f".main-svg[width='{chart.bounding_box()['width']:g}']").first.wait_for()
        assert page.evaluate("findLayoutFaults()") == [], width
    assert page.locator(".wide, pre").evaluate_all("all => all.every(box => box.scrollWidth <= box.clientWidth + 1)")


def check_focus(page):
    """What gets the focus is never under the sticky bar, however many lines that takes."""
    is_hidden = "bar => document.activeElement.getBoundingClientRect().top < bar.getBoundingClientRect().bottom"
    page.set_viewport_size({"width": 360, "height": 640})
    page.locator("#curves button").last.focus()
    for _ in range(12):
        page.keyboard.press("Shift+Tab")
        assert not page.locator("#controls").evaluate(is_hidden)


def read_conclusion(page):
    """Return the words of the conclusion, with its folded details."""
    return " ".join(page.locator("#conclusion :is(p, dt, dd)").all_text_contents()).split()


def test_curves_are_those_of_the_figures_and_every_network_is_there(write_run, tmp_path: Path) -> None:
    write_run("x/a", optimizer="adamw", sent=4e6, retimed=(1e7, 1e9), steps=40)
    write_run("x/b", optimizer="dion", sent=4e5, retimed=(1e7, 1e9), steps=40)
    found: dict[str, Any] = build_explorer_data(compare([tmp_path / "x"]))
    json.dumps(found, allow_nan=False)
    curves = found["curves"]
    assert curves["networks"][0] == "10 Mbit/s"
    for line in curves["lines"]:
        slow, *_, fast = line["seconds"]
        assert len(line["seconds"]) == len(curves["networks"])
        assert len(slow) == len(line["loss"]) == len(line["bytes"]) == len(line["steps"])
        assert slow[-1] > fast[-1]
    assert [sum(row[-1] for row in step["ledger"]) for step in found["steps"]] == pytest.approx([4e6, 4e5])
