"""The choice of tests for ``make test-changed``."""

import pytest

from tests.changed_tests import select_tests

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


@pytest.mark.slow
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
