"""The choice of tests for ``make test`` and ``make test-changed``."""

import pytest

from tests import quick_selection, sampling
from tests.changed_tests import select_tests
from tests.quick_selection import choose_tests

SOURCES = {
    "simdist/__init__.py": "from simdist._src.frontend.api.training import run\n"
    "from simdist._src.frontend.api.planning import plan",
    "simdist/_src/frontend/api/training.py": "def run():\n    from simdist._src.engines import inline",
    "simdist/_src/frontend/api/planning.py": "import simdist._src.extras.planner.core",
    "tests/runs/helper.py": "import simdist\nsimdist.run",
    "tests/runs/test_run.py": "from tests.runs.helper import train",
    "tests/sites/test_plan.py": "from simdist import plan",
    "tests/worker/codecs/test_by_name.py": "",
    "tests/pages/test_blocks.py": "",
}


@pytest.mark.parametrize(
    ("changed", "folders"),
    [
        ("simdist/_src/engines/inline.py", "runs"),
        ("simdist/_src/extras/planner/core.py", "sites"),
        ("simdist/__init__.py", "runs sites"),
        ("simdist/_src/worker/codecs/sign.py", "worker"),
        ("tests/sites/test_plan.py", "sites"),
        ("README.md", "pages"),
        ("pyproject.toml", "pages runs sites worker"),
        ("LICENSE", ""),
    ],
)
def test_a_change_selects_its_importers_and_its_own_folder(changed, folders):
    assert [test.split("/")[1] for test in select_tests([changed], SOURCES)] == folders.split()


def test_the_quick_suite_buys_the_most_new_lines_and_pays_a_fixture_once():
    def record(seconds, *lines, fixtures=()):
        return {"seconds": seconds, "lines": lines, "fixtures": fixtures}

    records = {
        "tests/history/x::required": record(2),
        "tests/clock/timing/x::cheap_core": record(0.1),
        "fixture": record(2, "timing/a:1"),
        "tests/frontend/api/x::first_user": record(0.01, fixtures=["fixture"]),
        "tests/frontend/api/x::second_user": record(0.01, fixtures=["fixture"]),
        "tests/frontend/api/x::broad": record(1, "api/a:1", "api/a:2", "api/a:3", "api/a:4"),
        "tests/frontend/api/x::duplicate": record(1, "api/a:1", "api/a:2", "api/a:3"),
        "tests/frontend/api/x::outside_core": record(2, "api/b:1", "api/b:2"),
    }
    chosen = {test.partition("::")[2] for test in choose_tests(records, budget=5.5)}
    assert chosen == {"required", "cheap_core", "first_user", "second_user", "broad"}


def test_required_tests_exist_and_are_not_deferred():
    assert [test for test in sampling.DEFERRED if test.startswith(quick_selection.REQUIRED)] == []
    for required in quick_selection.REQUIRED:
        path, _, name = required.partition("::")
        assert (quick_selection.ROOT / path).exists()
        assert not name or f"def {name}" in (quick_selection.ROOT / path).read_text("utf-8")
