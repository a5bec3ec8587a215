"""The nearest published comparison is quoted as it is, never interpolated."""

from __future__ import annotations

import pytest

from simdist._src.extras.planner.published_losses import PUBLISHED_LOSSES, find_published_loss
from simdist._src.training.optimizers import optimizers
from simdist._src.training.schedules.schedule import schedules


@pytest.mark.parametrize(
    ("planned", "expected"),
    [
        (("adamw", "diloco", 1.24e9, 2, 100), (1.3e9, 2, 30, 2.464, 2.460)),
        (("adamw", "diloco", 405e9, 2, 100), (10e9, 2, 30, 2.086, 2.090)),
        (("adamw", "diloco", 1e9, 64, 100), (914e6, 16, 30, 2.522, 2.440)),
        (("adamw", "streaming_diloco", 1e9, 4, 24), (1e9, 4, 30, 2.50, 2.49)),
        (("adamw", "streaming_diloco", 1e9, 2, 100), (1e9, 2, 100, 2.50, 2.49)),  # not the better result on Dolma
        (("muon", "diloco", 3e9, 2, 30), (3.1e9, 16, 30, 2.165, 2.145)),
        (("muon", "every_step", 1e6, 2, 1), (150e6, None, 1, 3.124, 3.158)),
    ],
)
def test_the_nearest_entry_is_returned_unchanged(planned, expected):
    entry = find_published_loss(*planned)
    assert (entry.parameters, entry.replicas, entry.interval, entry.loss, entry.baseline_loss) == expected


@pytest.mark.parametrize("method", [("adamw", "sparseloco"), ("orth_dion", "diloco"), ("adamw", "muloco")])
def test_other_methods_have_no_entry(method):
    assert find_published_loss(*method, 1e9, 2, 30) is None


def test_entries_name_registered_methods():
    assert {entry.optimizer for entry in PUBLISHED_LOSSES} <= set(optimizers.names())
    assert {entry.schedule for entry in PUBLISHED_LOSSES} <= set(schedules.names())


def test_entries_have_plausible_losses_budgets_and_decimals():
    for entry in PUBLISHED_LOSSES:
        assert 0.98 < entry.loss / entry.baseline_loss < 1.06
        assert 15 <= entry.tokens / entry.parameters <= 250
        assert round(entry.loss, entry.decimals) == entry.loss
        assert (entry.replicas, entry.interval) == (None, 1) or (16 % entry.replicas, entry.interval % 10) == (0, 0)
