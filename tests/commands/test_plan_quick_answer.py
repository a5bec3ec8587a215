"""The answer that a ranking's cached rows give about another link."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from simdist.commands import plan_quick_answer
from simdist.commands.plan_quick_answer import QuickAnswer
from simdist.planner.cache_entries import caching_recordings
from simdist.planner.core import plan
from simdist.planner.headline import ONE_SITE
from simdist.planner.model_scenarios import build_plan_scenarios
from simdist.planner.recording_cache import find_recording_key
from simdist.planner.step_range import could_tie
from simdist.runs.site_options import SiteOptions
from simdist.runs.sites import SiteLayout
from simdist.settings.units import format_time

SMALL = {"workload.depth": 2, "workload.vocabulary": 512, "workload.context": 64}
METHODS = {
    ONE_SITE: {},
    "large batch": {"accumulate": 8},
    "larger batch": {"accumulate": 9},
    "DiLoCo": {"schedule": {"name": "diloco", "every": 4}},
}
FIRST = "100Gbit/s,1us"
SECOND = "30Mbit/s,5ms"


def plan_rows(link):
    layout = SiteLayout(2, 1, link)
    points = {label: build_plan_scenarios("gpt2-124m", SMALL | own, {}, layout) for label, own in METHODS.items()}
    return [(label, plan(*point.values())) for label, point in points.items()]


def ask(link, question="model", gpus=1):
    return QuickAnswer(SiteOptions(2, gpus, link), question)


@pytest.fixture
def recordings(tmp_path, monkeypatch):
    """Cache a ranking on the first link, and return the files of its recordings."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.delenv("SIMDIST_PLAN_CACHE")
    monkeypatch.setattr(plan_quick_answer, "ForkedCall", lambda function: function)
    with caching_recordings():
        rows = plan_rows(FIRST)
        ask(FIRST).store(rows)
        return [tmp_path / "simdist" / "plans" / f"{find_recording_key(one.scenario)}.gz" for _, one in rows]


def test_another_link_gets_the_order_and_times_of_fresh_plans_without_torch(recordings):
    code = (
        "import sys; sys.modules['torch'] = None\n"
        "from simdist.commands.plan_quick_answer import QuickAnswer, SiteOptions\n"
        f"assert QuickAnswer(SiteOptions(2, 1, {SECOND!r}), 'model').wait()"
    )
    printed = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stderr
    fresh = sorted(plan_rows(SECOND), key=lambda row: row[1].count_days(1))
    alone = dict(fresh)[ONE_SITE].count_days(1)
    expected = [
        (label, format_time(float(f"{one.step_seconds:.3g}")), f"{alone / one.count_days(1):.3g}")
        for label, one in fresh
    ]
    assert re.findall(r"  (.*): (\S+) per step, (\S+)x", printed) == expected
    tie, leader, *_ = printed.splitlines()
    assert f"Fastest at {SECOND}: a tie" in tie
    assert [label for label, one in fresh if could_tie(fresh[0][1], one)] == [
        label for label, _ in fresh if label in tie
    ]
    assert f"{fresh[0][0]}, with {expected[0][2]}x" in leader


def test_only_the_same_question_with_all_of_its_recordings_is_answered(recordings, monkeypatch):
    assert ask(SECOND).wait()
    assert not ask(SECOND, question="other").wait()
    assert not ask(SECOND, gpus=2).wait()
    assert not ask("30Mbit/s").wait()  # the earlier latency would stay
    with monkeypatch.context() as patch:
        patch.setenv("SIMDIST_PLAN_CACHE", "0")
        assert not ask(SECOND).wait()
    recordings[-1].unlink()
    assert not ask(SECOND).wait()
