"""In a launched CUDA script, a move copies or aliases as it does on a GPU, and its result reports the right device."""

import json

import pytest

import simdist
from tests.extras.launcher import move_table

pytestmark = pytest.mark.usefixtures("warm_host")
EXPECTED = {**move_table.MOVES, **move_table.CUDA_MOVES}


@pytest.mark.slow
@pytest.mark.parametrize("shapes_only", [False, True])
def test_moves_have_the_documented_results(tmp_path, shapes_only):
    file = tmp_path / "observed.json"
    simdist.launch(move_table.__file__, [file], workers=1, out=tmp_path / "run", shapes_only=shapes_only)
    observed = json.loads(file.read_text())
    assert {expression: tuple(results) for expression, results in observed.items()} == EXPECTED
