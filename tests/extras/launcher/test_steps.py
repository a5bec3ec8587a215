"""A launched script's steps are the iterations of its loop, however it calls its optimizer."""

from pathlib import Path

import pytest

import simdist
from simdist._src.base.errors import ProgramError
from tests.extras.launcher.scripts import loops
from tests.extras.launcher.test_scripts import DEVICE, sum_bytes

pytestmark = pytest.mark.usefixtures("warm_host")

GRADIENT = 4 * loops.WIDTH**2
OWN_UPDATES = Path(loops.__file__).with_name("own_updates.py")


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return simdist.launch(loops.__file__, workers=2, out=tmp_path_factory.mktemp("loops") / "run", settings=DEVICE)


def find_third_step(loop):
    return loops.LOOPS.index(loop) * loops.STEPS + 3


def test_each_iteration_is_one_step(run):
    assert run.steps["loop"].tolist() == [index for index in range(len(loops.LOOPS)) for _ in range(loops.STEPS)]


@pytest.mark.parametrize(
    ("loop", "passes"),
    [
        (loops.with_closure, 1),
        (loops.with_repeated_closure, 3),
        (loops.with_failing_update, 1),
        (loops.with_skipped_updates, 1),
        (loops.with_loader_workers, 1),
    ],
)
def test_each_pass_reduces_its_gradients_once(run, loop, passes):
    step = find_third_step(loop)
    reduced = sum_bytes(run.ledger, step=step, purpose="grad_reduce")
    assert reduced == sum_bytes(run.ledger, step=step) == passes * 2 * GRADIENT


def test_a_closures_passes_are_counted(run):
    seconds = run.steps.compute_seconds[find_third_step(loops.with_closure) - 1]
    assert seconds == pytest.approx(2 * 2 * loops.BATCH * loops.WIDTH**2 / 1e9)


def test_skipped_updates_are_reported(run):
    assert any("GradScaler" in note and " 2 " in note for note in run.summary["notes"])


def test_fsdp1_has_named_purposes(run):
    purposes = run.ledger[run.ledger.step == find_third_step(loops.with_fsdp1)].purpose
    assert set(purposes) == {"param_gather", "grad_reduce", "grad_clip"}
    assert "script" not in set(run.ledger[run.ledger.step <= find_third_step(loops.with_fsdp1)].purpose)


def test_a_future_delays_only_the_step_that_waits_for_it(run):
    step, transfer = find_third_step(loops.with_delayed_future), 32 * loops.DELAYED / 1e9
    seconds = run.steps.simulated_seconds.diff()[step - 3 : step].tolist()
    assert seconds == pytest.approx([0, 0, transfer], abs=0.05 * transfer)
    assert sum("send at loops.py" in note for note in run.summary["notes"]) == 1


@pytest.mark.slow
@pytest.mark.cover(ids=["in_place", "no_module"])
@pytest.mark.parametrize(("style", "shapes_only"), [("in_place", True), ("data", False), ("no_module", False)])
def test_max_steps_counts_updates_without_an_optimizer(tmp_path, style, shapes_only):
    run = simdist.launch(OWN_UPDATES, [style], workers=2, out=tmp_path / "run", max_steps=3, shapes_only=shapes_only)
    assert run.steps.sent_bytes_per_worker.tolist() == [4 * 16**2] * 3
    if not shapes_only:
        assert run.steps["before"].tolist() == run.steps["after"].tolist() == [1, 2, 3]


@pytest.mark.cover(0)
def test_max_steps_fails_if_updates_leave_no_trace(tmp_path):
    with pytest.raises(ProgramError, match=r"257 backward passes.*end_step"):
        simdist.launch(OWN_UPDATES, ["hidden"], workers=1, out=tmp_path / "run", max_steps=3)


@pytest.fixture(scope="module")
def bare_run(tmp_path_factory):
    script = OWN_UPDATES.with_name("bare_tensors.py")
    return simdist.launch(script, workers=2, out=tmp_path_factory.mktemp("bare") / "run")


@pytest.mark.slow
@pytest.mark.parametrize("column", ["first", "train_loss", "last", "evaluated"])
def test_without_modules_a_metric_belongs_to_its_iteration(bare_run, column):
    assert bare_run.steps[column].tolist() == list(range(1, 10))


@pytest.mark.slow
def test_without_modules_a_rare_metric_belongs_to_its_iteration(bare_run):
    for column in ("rare_before", "rare_after"):
        assert bare_run.steps.dropna(subset=column).step.tolist() == [3, 6, 9]


@pytest.mark.slow
def test_a_subclass_that_adds_no_work_takes_the_time_of_adamw(bare_run):
    plain, *subclasses = bare_run.steps.compute_seconds[1::3]
    assert subclasses == pytest.approx([plain, plain])


@pytest.mark.slow
def test_reading_a_partial_metric_takes_neither_bytes_nor_time(bare_run):
    assert set(bare_run.steps["total"].dropna()) == {3.0}
    assert bare_run.steps.compute_seconds[1] == pytest.approx(bare_run.steps.compute_seconds[7])
    assert bare_run.summary["sent_bytes_total"] == 0
