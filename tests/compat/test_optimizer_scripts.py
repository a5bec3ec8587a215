"""Scripts that use ``simdist.optim`` as release 0.2.0 allowed reach the loss that they reached there."""

import json

import pytest

from simdist.registry import load_file
from tests.compat.archives import locate_fixtures

SCRIPTS = locate_fixtures("57853e25") / "optimizer_scripts.py"
EXPECTED = json.loads(SCRIPTS.with_suffix(".json").read_text())


@pytest.mark.filterwarnings("ignore:.*(no effect|no hidden matrix):UserWarning")
@pytest.mark.parametrize("case", EXPECTED)
def test_script_reproduces_its_release(case):
    assert load_file(SCRIPTS).measure(case) == pytest.approx(EXPECTED[case], rel=1e-6)
