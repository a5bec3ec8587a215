"""The search for a layout that fits in memory, and its place in plans and rankings."""

from __future__ import annotations

import pytest

from simdist._src.base.machine import parallel_calls
from simdist._src.extras.planner import ranking
from simdist._src.extras.planner.core import SimulatorCache, plan
from simdist._src.extras.planner.memory_fit import fit_memory
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.extras.planner.remedies import find_remedy
from simdist._src.frontend.commands import plan_compare, plan_ranking_files
from simdist._src.frontend.commands.plan_summary import format_options, summarize_plan
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.sites import SiteLayout
from tests.extras.planner.few_families import keep_families

SMALL = {"workload.depth": 2, "workload.vocabulary": 512, "workload.context": 64}
LONG = {"workload.context": 8192}
CACHE = SimulatorCache()


def estimate(settings, gpus=1):
    (scenario,) = build_plan_scenarios("llama3.2-1b", SMALL | settings, {}, SiteLayout(2, gpus, "1Gbit/s")).values()
    return plan(scenario, CACHE)


def limit_memory(settings, gpus=1):
    return {"compute.memory": int(estimate(settings, gpus).memory.reserved()) + 1}


@pytest.mark.parametrize(
    ("gpus", "settings", "layout"),
    [
        (1, LONG | {"workload.batch": 3}, {"workload.batch": 1, "accumulate": 3}),
        # The buffers of one hop would set the peak under both kinds of checkpointing.
        (1, LONG | {"mesh.one_hop": False}, {"activation_checkpointing": "full"}),
        (1, {}, {"mesh.replicas": 1, "mesh.stages": 2, "accumulate": 2}),
        (4, {"mesh.shards": 1}, {"mesh.replicas": 2, "mesh.shards": 4, "accumulate": 1}),
    ],
)
def test_the_layout_fits_at_the_same_global_batch(gpus, settings, layout):
    given = estimate(settings | limit_memory(settings | layout, gpus), gpus)
    fit = fit_memory(given, CACHE)
    assert fit.settings == layout
    assert fit.plan.global_batch == given.global_batch
    kept = {"mesh.one_hop": given.scenario.mesh.one_hop}  # its default follows the given layout
    assert fit.plan.step_seconds == estimate(settings | layout | kept, gpus).step_seconds
    first, second, *_ = summarize_plan(given, None, None, fit)
    assert "does not fit" in first
    assert format_options(layout) in second


@pytest.mark.slow
def test_the_shortfall_is_the_memory_that_would_suffice():
    fit = fit_memory(estimate({"compute.memory": "100MB"}), CACHE)
    assert fit.plan is None
    assert estimate(fit.settings).memory.reserved() == fit.needed > fit.available


def test_a_remedy_does_not_exceed_the_memory():
    sharded = {"mesh.shards": 4}
    assert "mesh.shards" in find_remedy(estimate(sharded, 2), CACHE).settings
    settings = sharded | limit_memory(sharded, 2)
    tight = estimate(settings, 2)
    assert plan(override(tight.scenario, find_remedy(tight, CACHE).settings), CACHE).memory.fits()


@pytest.mark.parametrize("fits", [True, False])
def test_a_ranking_recommends_only_what_fits(fits, monkeypatch, tmp_path, capsys):
    keep_families(monkeypatch)
    monkeypatch.setattr(ranking, "CURVE_FACTORS", (1.0,))
    monkeypatch.setattr(parallel_calls, "_can_fork", lambda: False)
    monkeypatch.setattr(plan_ranking_files, "_save_figure", lambda *_: tmp_path)
    memory = limit_memory(LONG | {"activation_checkpointing": "full"}) if fits else {"compute.memory": "100MB"}
    points = {"model": estimate(LONG | memory).scenario}
    rows = plan_compare.compare_command(points, None, None, tmp_path / "out", None)["methods"]
    assert [row["memory_fit"]["fits"] for row in rows] == [fits] * 2
    output = capsys.readouterr().out
    assert ("Fastest" in output, "lacks" in output) == (fits, not fits)
    assert not fits or format_options(rows[1]["memory_fit"]["settings"]) in output
