"""Collectives of other threads get their results, and are reported instead of counted."""

from pathlib import Path

import pytest

import simdist
from simdist._src.base.errors import ProgramError
from simdist._src.extras.launcher.driver.caveats import describe_caveats

pytestmark = pytest.mark.usefixtures("warm_host")

SCRIPT = Path(__file__).with_name("scripts") / "background.py"


@pytest.mark.slow
@pytest.mark.parametrize(("length", "workers", "shapes_only"), [(1, 2, False), (2048, 6, True)])
def test_they_leave_the_steps_alone_and_are_named_if_they_are_large(tmp_path, length, workers, shapes_only):
    run = simdist.launch(SCRIPT, [length, "thread"], workers=workers, out=tmp_path / "run", shapes_only=shapes_only)
    assert run.steps.sent_bytes_per_worker[2:].tolist() == [pytest.approx(2 * (workers - 1) / workers * 4 * 64)] * 3
    assert run.summary["background_bytes"] == 5 * 2 * 4 * length
    assert any("other threads" in line for line in describe_caveats(run.summary)) == (length > 1)


@pytest.mark.slow
@pytest.mark.parametrize(("style", "cause"), [("absent", "another rank has exited"), ("main", "in a second thread")])
def test_a_call_that_the_other_rank_does_not_make_in_a_thread_fails(tmp_path, style, cause):
    with pytest.raises(ProgramError, match=cause):
        simdist.launch(SCRIPT, [1, style], workers=2, out=tmp_path / "run")
