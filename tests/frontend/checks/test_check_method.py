"""``check_method`` passes correct methods and names the invariant that a faulty one violates."""

import math
import re
from types import SimpleNamespace

import pytest

from simdist._src.frontend.checks.invariants import CHECKS, find_unplanned_pattern
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError
from simdist.optimizers import AdamW
from simdist.program import StepPattern
from simdist.testing import CheckFailed, check_method
from tests.frontend.checks import faulty_methods as faulty
from tests.training.optimizers.catalogue import CASES

SMALL = {"workload": {"name": "teacher", "matrices": 1}, "mesh.replicas": 2}
SHARDED = {"mesh.shards": 2}


def run_check(name, method, settings=None):
    return check_method(method, SMALL | (settings or {}), skip=CHECKS.keys() - {name})


def count_ring_bytes(scenario, shapes):
    return scenario.steps * 2 * (scenario.workers - 1) * 4 * sum(map(math.prod, shapes.values()))


def test_correct_method_passes_and_reports_what_was_not_checked():
    report = check_method(faulty.Normalized(), SMALL | {"steps": 4}, sent_bytes=count_ring_bytes)
    checks = ("training", "repeat", "replicas", "bytes", "resume", "retime", "plan")
    assert report.passed == {name: [(2, 1)] for name in checks}
    assert list(report.skipped) == ["stacked"]


@pytest.mark.slow
@pytest.mark.cover(4)
@pytest.mark.parametrize(
    ("method", "settings", "check"),
    [
        (faulty.WrongShape(), {}, "training"),
        (faulty.Zero(), {}, "training"),
        (faulty.GlobalCounter(), {}, "repeat"),
        (faulty.OwnScale(), {}, "replicas"),
        (faulty.Uncounted(), {}, "bytes"),
        (faulty.HiddenMomentum(), {}, "resume"),
        (faulty.MeasuredCost(), {"steps": 1}, "retime"),  # with more steps, resuming finds it first
        (faulty.NormalizedOverWorkers(), {}, "stacked"),
        (faulty.ShardNorm(lr=0.1), {"mesh.replicas": 1, "mesh.shards": 2}, "sharding"),
        (faulty.SharedScale(), {}, "messages"),
        (faulty.UnsentScale(), {}, "messages"),
        (faulty.DividesByZero(), {}, "messages"),
        (faulty.WrongKind(every=5), {"steps": 8}, "plan"),
    ],
    ids=lambda value: value if isinstance(value, str) else type(value).__name__,
)
def test_faulty_method_fails_its_check(method, settings, check):
    with pytest.raises(CheckFailed, match=type(method).__name__) as failure:
        check_method(method, SMALL | settings)
    assert failure.value.check == check
    assert "simdist resume" not in str(failure.value)


@pytest.mark.parametrize(
    ("method", "settings", "check"),
    [
        (faulty.MissingShardSum(lr=0.1), SHARDED, "sharding"),
        (faulty.SparseMissingShardSum(lr=0.1), SHARDED, "sharding"),
        (faulty.WronglyElementwise(lr=0.1), {}, "overlap"),
        (faulty.CouplesInOneStep(lr=0.1), {"steps": 20}, "overlap"),
    ],
    ids=lambda value: value if isinstance(value, str) else type(value).__name__,
)
def test_faulty_optimizer_that_synchronizes_replicas_fails_its_check(method, settings, check):
    with pytest.raises(CheckFailed) as failure:
        run_check(check, method, settings)
    assert (failure.value.check, failure.value.__cause__) == (check, None)


@pytest.mark.parametrize(
    ("method", "check", "is_checked"),
    [
        (faulty.NormalizedMean(lr=0.1), "sharding", True),
        (faulty.SparseNormalizedMean(lr=0.1), "sharding", False),
        (faulty.FirstRow(lr=0.1), "sharding", False),
        (faulty.NormalizedMean(lr=0.1), "overlap", True),
        (faulty.SharedStackScale(lr=0.1), "overlap", False),
    ],
    ids=lambda value: str(value) if isinstance(value, str | bool) else type(value).__name__,
)
def test_correct_optimizer_that_synchronizes_replicas_passes_or_is_reported(method, check, is_checked):
    report = run_check(check, method, SHARDED)
    assert list(report.passed if is_checked else report.skipped) == [check]


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.id)
def test_built_in_optimizer_passes_the_checks_of_its_updates(case):
    # The catalog lists the methods that are exact and yet depend on the shards.
    differs = case.sharded is None and case.rule.averages_exactly
    checks = {"overlap"} if differs else {"overlap", "sharding"}
    assert "overlap" in check_method(case.rule, meshes=[(2, 3)], skip=CHECKS.keys() - checks).passed


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(
    ("method", "pattern"),
    [(faulty.Refreshing(lr=0.1), "period=120, startup=0"), (faulty.LongStartup(lr=0.1), "period=1, startup=150")],
)
def test_undeclared_pattern_fails_with_what_to_declare(method, pattern):
    with pytest.raises(CheckFailed, match=f"{pattern}.*step_pattern") as failure:
        run_check("plan", method)
    assert failure.value.check == "plan"
    later, first = map(int, re.findall(r"of (\d+) (?:bytes )?in step", str(failure.value).replace(",", "")))
    assert later == first * (1 / 2 if isinstance(method, faulty.LongStartup) else 2)


@pytest.mark.slow
@pytest.mark.cover(0)
def test_declared_pattern_passes():
    report = run_check("plan", faulty.DeclaredRefreshing(lr=0.1))
    assert (list(report.passed), report.skipped) == (["plan"], {})


@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        ([9, 9, *[1, 5] * 30], None),
        ([9, 8, *[1, 5] * 30], StepPattern(2, 2)),
        ([9, 9, *[1, 5, 1] * 30], StepPattern(3, 2)),
        ([9, 9, 1], StepPattern(random=True)),
        ([*range(100)], StepPattern(random=True)),
    ],
)
def test_plan_is_compared_with_the_startup_and_the_steady_mean(sent, expected):
    startup = SimpleNamespace(ends=(1.0, 2.0), sent_bytes=18)
    estimate = SimpleNamespace(steps=2, ledger=SimpleNamespace(total_bytes=6), startup=startup)
    assert find_unplanned_pattern(estimate, sent) == expected


@pytest.mark.parametrize("whole", [False, True])
def test_report_says_if_sharding_was_not_checked(whole):
    rule = faulty.ShardNorm(lr=0.1)
    method = Scenario(steps=2, workload="teacher", optimizer=rule, mesh={"shards": 2}) if whole else rule
    assert list(check_method(method, SMALL, skip=CHECKS.keys() - {"sharding"}).skipped) == ["sharding"]


@pytest.mark.slow
def test_wrong_closed_form_fails_with_both_counts():
    with pytest.raises(AssertionError, match=r"6656.*123"):
        check_method(faulty.Mean(), SMALL, sent_bytes=lambda *_: 123, skip=["training", "repeat", "replicas"])


@pytest.mark.parametrize(
    ("arguments", "key"),
    [
        ({"method": AdamW}, "method"),
        ({"skip": ["byte"]}, "skip"),
        ({"meshes": (2, 2)}, "meshes"),
        ({"settings": {"stepz": 1}}, "stepz"),
    ],
)
def test_invalid_argument_is_rejected(arguments, key):
    with pytest.raises(InputError, match=f"^{key}"):
        check_method(**{"method": AdamW(lr=0.1), **arguments})
