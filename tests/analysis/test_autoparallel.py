"""The reimplemented Autoparallel cost model, and its distance from the ``nccl`` profile for large messages."""

from __future__ import annotations

import statistics

import pytest

from analysis.fidelity.nccl_tests.autoparallel import LONG, differences, seconds


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize(
    ("op", "size", "servers", "microseconds"),
    [
        ("all_to_all", 2**26, 1, 226.6),
        ("all_gather", 2**20, 4, 84.3),
        ("all_gather", 2**30, 32, 5300.1),
        ("reduce_scatter", 2**26, 2, 310.9),
        ("all_reduce", 2**20, 2, 62.5),
        ("all_reduce", 2**26, 8, 691.5),
        ("all_to_all", 2**20, 16, 118.2),
        ("all_to_all", 2**28, 2, 3478.5),
    ],
)
def test_it_says_what_their_code_says(op: str, size: int, servers: int, microseconds: float) -> None:
    """Numbers that their code returned at a54c252."""
    assert seconds(op, size, servers) * 1e6 == pytest.approx(microseconds, rel=2e-3)


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize("servers", [1, 2, 8])
@pytest.mark.parametrize("op", ["all_gather", "reduce_scatter", "all_reduce", "all_to_all"])
def test_long_messages_take_about_as_long(op: str, servers: int) -> None:
    found = [abs(difference) for size, difference in differences(op, servers) if size >= LONG]
    assert statistics.median(found) <= 0.25
    assert max(found) <= 0.45
