"""The HTML report in headless Chromium: its first screen, its controls, and its layout at several widths."""

from __future__ import annotations

import json
import math
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from simdist.results.reporting.explorer_data import build_explorer_data
from simdist.results.reporting.html_report import compare, report


@pytest.fixture
def page():
    """Yield an offline browser tab of 1280 x 800 pixels; a script error fails the test."""
    from playwright.sync_api import sync_playwright

    executable = shutil.which("chromium") or shutil.which("google-chrome")
    if executable is None:
        (pytest.fail if os.environ.get("CI") else pytest.skip)("Chromium is not on PATH")
    flags = ["--disable-gpu", "--disable-quic", "--host-resolver-rules=MAP * ~NOTFOUND"]
    errors = []
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=executable, args=flags) as browser:
        tab = browser.new_page(viewport={"width": 1280, "height": 800}, offline=True)
        tab.on("pageerror", lambda error: errors.append(error.message))
        yield tab
    assert errors == []


@pytest.mark.slow
def test_report_in_a_browser(write_run, tmp_path, page):
    events = [
        {"ph": "M", "name": "thread_name", "tid": 0, "args": {"name": "compute"}},
        {"ph": "X", "name": "forward", "pid": 0, "tid": 0, "ts": 0, "dur": 10, "args": {"step": 1}},
    ]
    for seed in range(5):
        shared = {"retimed": (1e7, 1e9), "settings": {"seed": seed}, "rate": 0.02 + 0.001 * seed}
        for optimizer, sent in (("adamw", 4e6), ("dion", 4e5)):
            folder = write_run(f"{optimizer}{seed}", optimizer=optimizer, sent=sent, **shared)
            (folder / "trace.json").write_text(json.dumps({"traceEvents": events}))
            summary = json.loads((folder / "summary.json").read_text())
            (folder / "summary.json").write_text(json.dumps({**summary, "bottleneck_bytes_per_step": sent}))
    page.goto(report([tmp_path]).as_uri())
    check_first_screen(page)
    check_curves(page)
    check_step_breakdown(page)
    check_tables(page)
    check_layout(page)


def check_first_screen(page):
    for selector in ("#experiment", "#conclusion", "#time_vs_bandwidth img", "#headline table"):
        box = page.locator(selector).bounding_box()
        assert 0 < box["y"] < box["y"] + box["height"] <= 800, selector
    assert page.inner_text("#conclusion").startswith("Dion")


def check_curves(page):
    chart = page.locator("#curves svg[role]")
    assert "target 1.073" in chart.text_content()
    assert "simulated time (log scale)" in chart.text_content()
    page.get_by_label("log x-axis").uncheck()
    assert "log scale" not in chart.text_content()
    page.get_by_label("log y-axis").check()
    assert "log scale" in chart.text_content()

    drawings = {chart.inner_html()}
    page.get_by_role("slider").press("End")
    assert page.inner_text("#curves .controls output") == "1 Gbit/s"
    drawings.add(chart.inner_html())
    page.get_by_label("from the first step").check()
    drawings.add(chart.inner_html())
    for axis in ("slow-link bytes", "total bytes", "steps"):
        page.get_by_label("Loss against").select_option(label=axis)
        drawings.add(chart.inner_html())
    assert len(drawings) == 6
    assert page.get_by_role("slider").is_hidden()

    chart.hover()
    step = float(page.inner_text(".where").split()[1])
    mean, _ = page.locator(".legend output").first.inner_text().split(" ± ")
    expected = 1 + 4 * sum(math.exp(-(0.02 + 0.001 * seed) * step) for seed in range(5)) / 5
    assert float(mean) == pytest.approx(expected, abs=0.01)
    for remaining in (1, 2):
        page.get_by_role("button", name="Dion").click()
        assert chart.locator(".curve").count() == remaining


def check_step_breakdown(page):
    section = page.locator("#inside")
    section.locator("summary").click()
    assert "100 Mbit/s" in section.locator("h3").first.inner_text()
    timeline = section.locator(".wide svg")
    width = timeline.bounding_box()["width"]
    section.get_by_label("Zoom").select_option(index=1)
    assert timeline.bounding_box()["width"] == 4 * width
    section.get_by_label("Method").select_option(label="Dion")
    for grouping in ("purpose", "axis"):
        section.get_by_label(grouping).uncheck()
    assert section.locator(".bars td").all_inner_texts()[:2] == ["all", "400 kB"]


def check_tables(page):
    for first in ("Dion", "AdamW"):
        page.locator("#headline th", has_text="slow-link bytes").click()
        assert page.locator("#headline td").first.inner_text() == first
    page.click("#runs summary")
    page.fill("#runs input", "dion")
    assert page.locator("#runs tbody tr:visible").count() == 5


def check_layout(page):
    page.add_script_tag(path=Path(__file__).with_name("page_check.js"))
    page.locator("details").evaluate_all("all => all.forEach(each => { each.open = true; })")
    assert "`" not in page.inner_text("body")
    for width in (400, 900, 1400):
        page.set_viewport_size({"width": width, "height": 800})
        for axis in range(4):
            page.get_by_label("Loss against").select_option(index=axis)
            assert page.evaluate("findLayoutFaults()") == [], (width, axis)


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
