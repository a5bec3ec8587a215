"""The sentences of ``simdist plan --compare`` name the right rows, in the right order, for given times."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from simdist._src.extras.planner import ranking
from simdist._src.extras.planner.candidates import ONE_SITE, Candidate
from simdist._src.extras.planner.crossover import Crossover
from simdist._src.extras.planner.families import ORTH_DION
from simdist._src.extras.planner.memory_fit import MemoryFit
from simdist._src.extras.planner.ranking import RankedMethod, Ranking
from simdist._src.extras.planner.site_selection import SitePlan, SubsetPlan, UnhelpfulSites
from simdist._src.frontend.commands import plan_ranking_text as text
from simdist._src.runs.scenario.overrides import override
from tests.extras.planner.test_ranking_page import build

SCENARIO = build("1Gbit/s,1ms")
ALONE = "AdamW on one site (1 of 2 workers): 4 s."


@pytest.fixture(autouse=True)
def replace_other_modules(monkeypatch):
    """Give the phrases of other modules a short form. Steps that are less than 0.2 s apart tie."""
    phrases = {
        "describe_time": lambda plan, tokens: f"{plan.step_seconds:g} s",
        "describe_memory": lambda plan, needed, available: f"{needed:g} of {available:g}",
        "describe_shortfall": lambda plan, fit: ["Shortfall."],
        "describe_tie": lambda plans: f"{len(plans)} are close",
        "describe_batch_split": lambda plan: [],
        "describe_factor_padding": lambda plan: [],
        "describe_bottleneck": lambda plan: [plan.bottleneck],
        "describe_unhelpful_sites": lambda scenario, subset, *_: ["Unhelpful."] * bool(subset),
        "describe_taken_buckets": lambda plans: "",
        "name_sites": lambda scenario, sites, names: f"sites {[*sites]}",
        "list_baseline_notes": lambda *_: ["a remark"],
        "list_setup_lines": lambda *_: ["Setup."],
        "list_measurement_advice": lambda _: ["Advice."],
    }
    for name, phrase in phrases.items():
        monkeypatch.setattr(text, name, phrase)
    monkeypatch.setattr(ranking, "could_tie", lambda one, other: other.step_seconds - one.step_seconds < 0.2)


def build_plan(seconds, needed=1, startup=0, workers=2, batch=10):
    verdict = "fits" if needed < 7 else "is tight"
    memory = SimpleNamespace(fits=lambda: needed <= 8, reserved=lambda: needed, device=8, verdict=verdict)
    return SimpleNamespace(
        step_seconds=seconds,
        count_days=lambda tokens: tokens * seconds + (startup if tokens > 1 else 0),
        startup=startup or None,
        scenario=SCENARIO if workers == 2 else SimpleNamespace(workers=workers),
        memory=memory,
        utilisation=1 / seconds,
        global_batch=batch,
        counted=(1, "tokens"),
        parameters=1e9,
        notes=(),
        bottleneck_bytes_per_step=0,
    )


def build_row(label, seconds, alone=None, one_site=4, **options):
    plan = build_plan(seconds, **options)
    fit = MemoryFit({}, plan if plan.memory.fits() else None, plan.memory.reserved(), 8)
    candidate = Candidate(label, {"label": label} if label == "Muon" else {}, exact=True)
    site = alone and SitePlan(0, {"mesh.replicas": 1}, build_plan(alone), MemoryFit({}, None, 1, 8))
    return RankedMethod(candidate, plan, fit, {}, f"{label} waits.", one_site and one_site / seconds, site)


def rank(*rows, utilization=None, left_out=(), **fields):
    baseline = next((row for row in rows if row.candidate.label == "AdamW"), rows[0]).plan
    return Ranking(SCENARIO, rows, baseline, utilization, dict(left_out), None, **fields)


def build_one_site(**options):
    return build_row(ONE_SITE, 4, workers=1, **options)


def answer(*rows, tokens=None, **fields):
    return text.describe_answer(rank(*rows, **fields), tokens, ())


def test_a_winner_across_sites_precedes_its_time_its_options_and_one_site():
    first = "Fastest: Muon, with 2x the throughput of one site alone."
    assert answer(build_row("Muon", 2), build_one_site()) == [first, "  2 s.", "  --set label=Muon", ALONE]
    tight = answer(build_row("Muon", 2, needed=7), build_one_site())
    assert tight == [first, "  2 s.", "  --set label=Muon", "  Memory: 7 of 8; is tight.", ALONE]


def test_one_site_precedes_the_best_method_that_it_beats():
    first = "Fastest: one site alone. The best method across sites has 0.5x its throughput."
    assert answer(build_one_site(), build_row("Muon", 8)) == [first, ALONE, "Muon: 8 s.", "  --set label=Muon"]


def test_a_ranking_without_one_site_says_why():
    assert answer(build_row("AdamW", 2, one_site=None)) == ["Fastest: AdamW, 2 s."]
    _, unknown = answer(build_row("AdamW", 2, one_site=None), left_out={ONE_SITE: "no"})
    assert "could not be planned" in unknown
    _, too_large = answer(build_row("AdamW", 2, one_site=None), build_one_site(needed=9, one_site=None))
    assert too_large == "The model does not fit one site (1 of 2 workers): AdamW needs at least 9 of 8."


def test_rows_that_exceed_the_memory_are_no_answer():
    lines = answer(build_row("AdamW", 1, needed=12), build_row("Muon", 2, needed=9))
    assert lines == ["No method fits in memory. Muon needs the least: 9 of 8.", "Shortfall."]
    lines = answer(build_one_site(), build_row("Muon", 2, needed=9))
    assert lines == ["Fastest: one site alone. No method across sites fits in memory.", ALONE]


def test_a_tie_names_its_members_before_the_first_of_them():
    tie, first, time, _ = answer(build_row("AdamW", 3.9), build_one_site(), build_row("Muon", 5))
    assert tie == "Fastest: a tie of AdamW and one site alone. Within the estimate's error, 2 are close."
    assert (first, time) == ("First by the estimate: AdamW, with 1.03x the throughput of one site alone.", "  3.9 s.")


def test_a_method_that_is_fastest_on_one_site_comes_first():
    assert answer(build_row("AdamW", 2), build_row("Muon", 3, alone=1), build_one_site()) == [
        "Fastest: Muon on one site alone.",
        "  1 s.",
        "  --set label=Muon --set mesh.replicas=1",
        "Among the rows of the table: Fastest: AdamW, with 2x the throughput of one site alone.",
        "  2 s.",
        ALONE,
    ]


def test_some_sites_come_first_only_if_they_are_clearly_faster_than_all():
    def leave_out(speedup, alone=None):
        subset = SubsetPlan(UnhelpfulSites((2,), speedup), {"accumulate": 3}, build_plan(2 / speedup))
        return answer(build_row("AdamW", 2, alone), build_one_site(), subset=subset)

    assert leave_out(2) == leave_out(2, alone=1.5)
    assert leave_out(2) == [
        "Fastest: AdamW without sites [2], with 4x the throughput of one site alone.",
        "  1 s.",
        "  --set accumulate=3",
        "Of all sites or one, as in the table: AdamW, with 2x the throughput of one site alone.",
        "  2 s.",
        ALONE,
    ]
    assert leave_out(1.04)[-2:] == [ALONE, "Unhelpful."]


@pytest.mark.parametrize(("tokens", "is_reversed"), [(None, False), (10, True), (100, False)])
def test_a_start_up_that_reverses_the_order_is_stated(tokens, is_reversed):
    *_, last = answer(build_row("AdamW", 2, startup=20), build_row("Muon", 3), build_one_site(), tokens=tokens)
    assert last == ("Its start-up reverses this: Muon takes 30 days, against 40 days." if is_reversed else ALONE)


def test_the_caveats_explain_only_what_the_table_has():
    rows = build_row("AdamW", 2), build_row("Muon", 3, one_site=None, needed=9)
    assert text.list_caveats(rank(*rows, left_out={"DeMo": "no"})) == [
        "Each method is compressed only until its step is within 10% of its shortest.",
        "break-even: it beats AdamW on one site with up to this many times the tokens.",
        "Not ranked, with the least memory found per GPU: Muon 9B",
        "Left out DeMo: no",
        *("Setup.", "note: a remark", "Advice."),
    ]
    assert "reaches 50% utilization, or else until its" in text.list_caveats(rank(*rows, utilization=0.5))[0]
    setting = ORTH_DION.settings[-1]
    low_rank = replace(rows[0], candidate=replace(rows[0].candidate, setting=setting))
    assert text.list_caveats(rank(low_rank))[1].startswith("low-rank tables: the embedding and the head")
    assert text.list_caveats(rank(rows[1]))[0].startswith("Not ranked")


def test_the_details_have_the_baseline_the_lead_and_the_crossover():
    ranked = rank(build_row("Muon", 2, alone=3), build_row("AdamW", 8))
    margin = SimpleNamespace(describe=lambda is_range: "a range" if is_range else "4× as fast")
    assert text.list_details(ranked, Crossover("Muon", 1.23e8, (1e8, 2e8)), margin, None)[:5] == [
        "AdamW: 8 s.",
        "  AdamW waits.",
        "Lead: Muon is 4x as fast.",
        "Muon has the throughput of one site alone at 120Mbit/s (100Mbit/s to 200Mbit/s).",
        "on one site: the step of the method's optimizer there, at the same batch.",
    ]


def test_a_row_with_another_batch_states_it():
    rows = build_row("AdamW", 2), build_row("Muon", 3, batch=20)
    assert [text.name_row(row, rank(*rows)) for row in rows] == ["AdamW", "Muon (20 tokens)"]


@pytest.mark.parametrize(
    ("changes", "slow_link_bytes", "grows"),
    [
        ({}, 1, False),
        ({"accumulate": 2, "accumulate_sync": "every"}, 1, True),
        ({"accumulate": 2, "accumulate_sync": "every"}, 0, False),
        ({"accumulate": 2, "accumulate_sync": "every", "schedule": {"name": "diloco"}}, 1, False),
        ({"mesh.replicas": 1, "mesh.shards": 2}, 1, True),
        ({"mesh.replicas": 1, "mesh.shards": 2, "mesh.sharding": "optimizer"}, 1, False),
    ],
    ids=str,
)
def test_a_row_is_named_if_each_micro_batch_crosses_the_slow_links(changes, slow_link_bytes, grows):
    row = build_row("Muon", 2)
    row.plan.scenario = override(SCENARIO, changes)
    row.plan.bottleneck_bytes_per_step = slow_link_bytes
    expected = ["Slow-link bytes grow with the batch, because each micro-batch crosses: Muon"] * grows
    assert text._describe_traffic(rank(row))[1:] == expected
