"""The table of moves that launched scripts are held to is what torch does on a second device."""

import pytest

from tests.device import stand_in
from tests.extras.launcher import move_table

pytestmark = pytest.mark.slow


@pytest.mark.external
def test_the_device_confirms_the_table(on_device, uses_stand_in):
    expected = move_table.MOVES if uses_stand_in else {**move_table.MOVES, **move_table.CUDA_MOVES}
    name = stand_in.NAME if uses_stand_in else "cuda"
    assert {expression: on_device(move_table.observe, expression, name) for expression in expected} == expected
