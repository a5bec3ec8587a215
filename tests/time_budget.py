"""Keep only as many slow cases of each test as fit into ``pytest --seconds-per-test``, which ``make test-slow`` sets.

The choice follows from the durations in ``case_seconds.json``, so it is the same on every machine. A test that is not
listed there keeps all its cases, and so does one that is marked ``external``. To record the durations of the last
``make test-slow``::

    python -m tests.time_budget build/durations/test-slow.xml
"""

import json
import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from xml.etree import ElementTree

import pytest

from tests.sampling import group_by_test, limit_cases

DURATIONS_FILE = Path(__file__).with_name("case_seconds.json")
#: Tests whose cases took less than this many seconds together are not worth recording.
MIN_RECORDED_SECONDS = 1.0
#: These keep every case. They check closed-form bytes, exact results, stored formats, fair comparisons and the manual.
COMPLETE = (
    "tests/history/",
    "tests/runs/test_closed_form_bytes.py",
    "tests/training/schedules/test_invariants.py::test_bytes_between_replicas_equal_the_closed_form",
    "tests/training/schedules/test_invariants.py::test_run_resumed_on_ray_equals_a_retimed_inline_run",
    "tests/engines/test_checkpoint_state.py",
    "tests/compat/test_checkpoints.py::test_resume_continues_from_saved_state",
    "tests/compat/test_folders.py::test_load_and_retime",
    "tests/reports/compare/test_conditions.py",
    "tests/pages/",
)


def find_cases_over_budget(
    items: Sequence[pytest.Item], budget: float, case_seconds: Mapping[str, float]
) -> set[pytest.Item]:
    """Return the slow cases to leave out, so that those of each test take about ``budget`` seconds. One always stays.

    Args:
        case_seconds: The duration of one case, by the node ID of its test.
    """
    slow = [item for item in items if item.get_closest_marker("slow") and not item.nodeid.startswith(COMPLETE)]
    excess = set()
    for cases in group_by_test(slow):
        if seconds := case_seconds.get(cases[0].nodeid.partition("[")[0]):
            excess |= {*cases} - limit_cases(cases, max(1, int(budget / seconds)))
    return excess


def measure_cases(reports: Iterable[str | Path]) -> dict[str, float]:
    """Return the seconds of one case of each parametrized test, from JUnit reports of the ``xunit1`` family."""
    durations = defaultdict(list)
    for report in reports:
        for case in ElementTree.parse(report).iter("testcase"):
            file = case.get("file")
            classes = case.get("classname").split(".")[len(Path(file).parts) :]
            test = "::".join([file, *classes, case.get("name").partition("[")[0]])
            durations[test].append(float(case.get("time")))
    # The slowest case usually includes the shared fixtures, which fewer cases would not save.
    others = {test: sorted(seconds)[:-1] for test, seconds in sorted(durations.items())}
    return {test: round(fmean(seconds), 3) for test, seconds in others.items() if sum(seconds) >= MIN_RECORDED_SECONDS}


def read_durations() -> dict[str, float]:
    """Return the recorded seconds of one case, by the node ID of its test."""
    return json.loads(DURATIONS_FILE.read_text("utf-8"))


if __name__ == "__main__":
    # A test that ran only one case gives no new duration, so the former entries stay as long as their files exist.
    existing = {test: seconds for test, seconds in read_durations().items() if Path(test.partition("::")[0]).exists()}
    DURATIONS_FILE.write_text(json.dumps(existing | measure_cases(sys.argv[1:]), indent=0, sort_keys=True) + "\n")
