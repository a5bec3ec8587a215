"""What ``simdist plan --compare`` shows first, and its page with a slider for the bandwidth."""

from __future__ import annotations

import json
import re
from dataclasses import replace

import pytest

from simdist._src.base.machine import parallel_calls
from simdist._src.extras.planner import ranking
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.families import ADAMW
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios, vary_scenario
from simdist._src.frontend.commands import plan_compare, plan_ranking_files
from simdist._src.frontend.commands.plan_ranking_text import describe_answer
from simdist._src.runs.sites import SiteLayout
from tests.extras.planner.few_families import BY_LABEL, keep_families
from tests.reports.page.test_browser import page

__all__ = ["page"]  # a fixture

NAME = "</script><b>&"
SMALL = {"workload.depth": 2, "workload.vocabulary": 512, "workload.context": 1024, "workload.batch": 8}
POWERSGD = BY_LABEL["PowerSGD"]
FAMILIES = ADAMW, replace(BY_LABEL["Muon"], label=NAME), replace(POWERSGD, ladder=POWERSGD.ladder[:1])


def build(link):
    (scenario,) = build_plan_scenarios("gpt2-124m", SMALL, {}, SiteLayout(2, 1, link)).values()
    return scenario


@pytest.fixture
def compare(monkeypatch, tmp_path):
    keep_families(monkeypatch)
    monkeypatch.setattr(ranking, "FAMILIES", FAMILIES)
    monkeypatch.setattr(plan_ranking_files, "_save_figure", lambda *_: tmp_path)
    return lambda: plan_compare.compare_command({"model": build("1Gbit/s,300us")}, 2e9, None, tmp_path / "out", None)


@pytest.mark.slow
def test_the_page_has_the_times_of_plans_on_other_links(compare, tmp_path):
    result = compare()
    text = (tmp_path / "out" / "ranking.html").read_text()
    assert NAME not in text
    data = json.loads(re.search(r'id="data">(.*?)</script>', text)[1])
    assert data["latency"] == "300us"
    assert data["bandwidths"][::4] == ["10Mbit/s", "1Gbit/s", "100Gbit/s"]
    assert data["given"] == 4
    rows = {row["name"]: row for row in data["methods"]}
    (expected,) = (row for row in result["methods"] if row["method"] == "PowerSGD")
    row = rows["PowerSGD (rank 1/16)"]
    assert row["seconds"][4] * row["days_per_second"] == pytest.approx(expected["days"])
    for bandwidth in (0, 2, 6):
        scenario = build(f"{data['bandwidths'][bandwidth]},300us")
        seconds = plan(vary_scenario(scenario, expected["settings"])).step_seconds
        assert row["seconds"][bandwidth] == pytest.approx(seconds, rel=ranking.CURVE_TOLERANCE)


@pytest.mark.slow
def test_the_answer_and_the_table_precede_every_curve_and_bottleneck(compare, monkeypatch, capsys):
    class AnalysisStartedError(Exception):
        pass

    def stop(*_):
        raise AnalysisStartedError

    monkeypatch.setattr(parallel_calls, "_can_fork", lambda: False)
    monkeypatch.setattr(plan_compare, "_analyze", stop)
    with pytest.raises(AnalysisStartedError):
        compare()
    assert re.match(r"Fastest: .* per step.*\nPowerSGD .*equal tokens", capsys.readouterr().out, re.DOTALL)


@pytest.mark.slow
@pytest.mark.cover(ids=["375"])
@pytest.mark.parametrize("width", [1280, 375])
def test_the_slider_reorders_the_ranking(compare, tmp_path, page, width):
    compare()
    page.set_viewport_size({"width": width, "height": 740})
    page.goto((tmp_path / "out" / "ranking.html").as_uri())
    assert NAME in page.inner_text("#ranking")
    for stop, link, compression_wins in (("0", "10Mbit/s and 300us", True), ("8", "100Gbit/s and 300us", False)):
        page.fill("#sliders input", stop)
        first, *_ = names = page.locator("#ranking td.text").all_inner_texts()
        assert (names.index("PowerSGD (rank 1/16)") < names.index(NAME)) == compression_wins
        assert page.inner_text("#conclusion").startswith(f"At {link}, {first} is first")
    assert page.evaluate("document.documentElement.scrollWidth") == width


@pytest.mark.slow
@pytest.mark.parametrize(("link", "is_practical"), [("100Gbit/s,0.1ms", True), ("1Mbit/s,0.1ms", False)])
def test_a_winner_whose_gpus_mostly_wait_is_called_impractical(monkeypatch, link, is_practical):
    keep_families(monkeypatch)
    monkeypatch.setattr(ranking, "plan_best_site", lambda *_: None)
    lines = describe_answer(ranking.rank_methods(build(link)), None, ())
    assert any("impractical" in line for line in lines) != is_practical
