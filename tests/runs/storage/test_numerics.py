"""A run that several versions continued records which numerics revision computed each of its steps."""

import pytest

from simdist._src.runs.storage.numerics import NUMERICS_REVISION, TIMING_REVISION, get_latest_revision, record_revision

CHANGES = [{"after_step": 10, "revision": 3}, {"after_step": 20, "revision": 5}]
CONTINUED = {"numerics_revision": 1, "numerics_changes": CHANGES}


def test_the_latest_revision_is_that_of_the_last_change():
    assert get_latest_revision(CONTINUED) == 5
    assert get_latest_revision({"numerics_revision": 1}) == 1


@pytest.mark.parametrize(("after_step", "kept", "previous"), [(10, 0, 1), (11, 1, 3), (20, 1, 3), (25, 2, 5)])
def test_resuming_forgets_the_changes_after_its_checkpoint(after_step, kept, previous):
    updated, [warning] = record_revision(CONTINUED, after_step)
    changes = [*CHANGES[:kept], {"after_step": after_step, "revision": NUMERICS_REVISION}]
    assert updated == {"numerics_revision": 1, "numerics_changes": changes, "timing_revision": TIMING_REVISION}
    assert f"used numerics revision {previous} " in warning
    assert f"from step {after_step + 1} on" in warning
    assert record_revision(updated, after_step) == (updated, [])


def test_a_run_that_starts_again_has_only_the_current_revision():
    updated, _ = record_revision(CONTINUED, 0)
    assert updated == {"numerics_revision": NUMERICS_REVISION, "timing_revision": TIMING_REVISION}
