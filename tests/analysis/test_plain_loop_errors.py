"""The manual's errors of plans for our own GPU runs."""

from pathlib import Path

import pytest

from analysis.fidelity.gpu_runs.plain_loop import tabulate_errors
from analysis.fidelity.published.__main__ import format_table


@pytest.mark.slow
def test_the_manual_shows_the_current_errors():
    assert format_table(tabulate_errors()) in (Path(__file__).parents[2] / "docs" / "fidelity.md").read_text("utf-8")
