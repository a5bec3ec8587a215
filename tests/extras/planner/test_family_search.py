"""The search for each family's mildest setting, against a scan of its whole ladder."""

import math
import random
from types import SimpleNamespace

import pytest

from simdist._src.extras.planner.core import SimulatorCache, plan
from simdist._src.extras.planner.families import FAMILIES, Knobs, Setting
from simdist._src.extras.planner.family_search import FamilySearch
from simdist._src.extras.planner.memory_fit import describe_fit
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.runs.sites import SiteLayout
from simdist.errors import InputError
from tests.extras.planner.few_families import BY_LABEL

SMALL = {"workload.depth": 4, "workload.vocabulary": 512, "workload.context": 256, "wire.grads": "bf16"}
LADDERS = [family.label for family in FAMILIES if family.ladder[1:]]


def build_search(link="1Gbit/s,1ms", sites=2, planner=None, **settings):
    layout = SiteLayout(sites, 1, link if sites > 1 else None)
    (base,) = build_plan_scenarios("gpt2-124m", SMALL | settings, {}, layout).values()
    simulators = SimulatorCache(size=32)

    def plan_as_given(scenario):
        estimate = plan(scenario, simulators)
        return estimate, describe_fit({}, estimate)

    return FamilySearch(base, {}, planner or plan_as_given, simulators)


def scan(family, days, passes, utilization):
    """Return the first setting that reaches the utilization, or else the first within 10% of the best."""
    times = {setting: days(setting) for setting in family.settings}
    reaching = [setting for setting, time in times.items() if utilization and passes / time >= utilization]
    return next(iter(reaching or (setting for setting, time in times.items() if time <= 1.1 * min(times.values()))))


def replace_times(search, transfer, coding=0.0, failing=()):
    """Give the search steps with a closed form, and return it with the list of the settings that it asks for.

    The passes take 1. Uncompressed, an exchange takes ``transfer``, and encoding it would take ``coding``.
    """
    asked = []

    def count_coding(knobs):
        return coding * ((knobs.bits < 16) + knobs.low_rank_tables) / knobs.every

    def days(setting):
        knobs = setting.knobs
        size = knobs.bits / 16 * (knobs.rank or 1) * (knobs.k or 64) / 64 / (1 + knobs.low_rank_tables)
        return math.inf if setting in failing else 1 + transfer * size / knobs.every + count_coding(knobs)

    def plan_setting(setting):
        step = days(setting)
        values = {"step_seconds": step, "utilisation": 1 / step, "compressing": count_coding(setting.knobs)}
        return SimpleNamespace(**values, count_days=lambda tokens: tokens * step), None

    search.plan = plan_setting
    search.estimate_days = lambda setting: asked.append(setting) or days(setting)
    return days, asked


@pytest.mark.parametrize("utilization", [None, 0.5, 0.97])
def test_the_search_equals_a_scan_for_drawn_costs(utilization):
    search = build_search()
    draw = random.Random(0)
    for _ in range(300):
        family = BY_LABEL[draw.choice(LADDERS)]
        days, _ = replace_times(search, transfer=10 ** draw.uniform(-2, 4), coding=10 ** draw.uniform(-3, 1))
        assert search.fit(family, utilization) == scan(family, days, 1.0, utilization)


def test_a_slow_link_needs_only_a_bisection_of_the_intervals():
    search = build_search()
    _, asked = replace_times(search, transfer=40.0)
    assert search.fit(BY_LABEL["DiLoCo"]).knobs == Knobs(48, bits=2)
    assert len(set(asked)) <= 5


def test_settings_that_cannot_be_planned_are_passed_over():
    family = BY_LABEL["Encoded AdamW"]
    search = build_search()
    replace_times(search, transfer=100.0, failing=family.settings[-1:])
    assert search.fit(family) == family.settings[-2]
    replace_times(search, transfer=100.0, failing=family.settings)
    assert search.fit(family) == family.settings[0]


def test_a_setting_that_is_rejected_or_exceeds_the_memory_takes_forever():
    def reject(scenario):
        raise InputError("no")

    setting = BY_LABEL["PowerSGD"].settings[0]
    assert build_search(planner=reject).estimate_days(setting) == math.inf
    assert build_search(planner=lambda _: (None, SimpleNamespace(plan=None))).estimate_days(setting) == math.inf


def test_one_replica_has_only_the_optimizers_and_the_ranks_of_orth_dion():
    search = build_search(sites=1)
    names = [setting.name for family in FAMILIES for setting in search.list_settings(family)]
    assert names == ["AdamW", "Muon", *(f"Orth-Dion (rank 1/{n})" for n in (4, 8, 16))]


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize("label", ["DiLoCo", "Streaming DiLoCo", "SparseLoCo"])
def test_a_long_interval_has_the_time_of_its_own_plan_without_a_dry_run(label):
    search = build_search()
    setting = Setting(BY_LABEL[label], BY_LABEL[label].ladder[-1]._replace(every=24))
    estimated = search.estimate_days(setting)
    assert search.plan.cache_info().misses == 1
    assert estimated == pytest.approx(search.plan(setting)[0].count_days(1), rel=1e-3)
    assert search.plan.cache_info().misses == 2


@pytest.mark.slow
@pytest.mark.cover(ids=["Orth-Dion", "SparseLoCo", "MuLoCo"])
@pytest.mark.parametrize("label", LADDERS)
def test_the_search_equals_a_scan_of_full_plans_on_a_drawn_link(label):
    draw = random.Random(label)
    link = f"{10 ** draw.uniform(0, 3):.3g}Gbit/s,{draw.choice([0.01, 1, 30])}ms"
    search = build_search(link, draw.choice([2, 3]), **{"workload.batch": draw.choice([8, 64])})
    family = BY_LABEL[label]
    chosen = search.fit(family)
    assert chosen == scan(family, lambda setting: search.plan(setting)[0].count_days(1), 0.0, None)
