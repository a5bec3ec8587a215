"""The launcher counts the FLOPs that scenarios do, without a dispatch mode."""

import json

import pytest

from tests.extras.launcher.test_scripts import SCRIPTS


@pytest.mark.slow
def test_counts_equal_the_dispatch_modes_as_shapes_change(warm_python):
    result = json.loads(warm_python.run(SCRIPTS / "operators.py").stdout)
    ours, reference = ({name: pair[side] for name, pair in result["flops"].items()} for side in range(2))
    assert ours == pytest.approx(reference)
    assert min(ours.values()) > 0
    assert (result["unknown"], result["reads"]) == (["script::opaque"], 2)
