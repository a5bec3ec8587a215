"""``check_method`` passes correct methods and names the invariant that a faulty one violates."""

import math

import pytest

from simdist.errors import InputError
from simdist.optimizers import AdamW
from simdist.scenario import Scenario
from simdist.testing import CheckFailed, check_method
from simdist.testing.invariants import CHECKS
from tests.testing import faulty_methods as faulty

SMALL = {"workload": {"name": "teacher", "matrices": 1}, "mesh.replicas": 2}


def count_ring_bytes(scenario, shapes):
    return scenario.steps * 2 * (scenario.workers - 1) * 4 * sum(map(math.prod, shapes.values()))


def test_correct_method_passes_and_reports_what_was_not_checked():
    report = check_method(faulty.Normalized(), SMALL, sent_bytes=count_ring_bytes)
    checks = ("training", "repeat", "replicas", "bytes", "resume", "retime", "plan")
    assert report.passed == {name: [(2, 1)] for name in checks}
    assert list(report.skipped) == ["stacked"]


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


@pytest.mark.parametrize("whole", [False, True])
def test_report_says_if_sharding_was_not_checked(whole):
    rule = faulty.ShardNorm(lr=0.1)
    method = Scenario(steps=2, workload="teacher", optimizer=rule, mesh={"shards": 2}) if whole else rule
    assert list(check_method(method, SMALL, skip=CHECKS.keys() - {"sharding"}).skipped) == ["sharding"]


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
