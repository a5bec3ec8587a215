"""Passes and updates that repeat run without the dispatch mode, and are recorded as if they had it."""

import pytest

import simdist
from simdist._src.runs.storage.operation_log import read_program
from tests.extras.launcher.scripts import repeating
from tests.extras.launcher.scripts.repeating import ODD_STEP, STEPS

pytestmark = pytest.mark.usefixtures("warm_host")
#: Twenty repetitions after step 1, without the two steps whose forward passes differ.
RECOUNTED_STEP = 23


def launch(folder, *arguments):
    return simdist.launch(repeating.__file__, list(arguments), workers=1, out=folder / "_".join(("run", *arguments)))


def list_steps(run):
    log = read_program(run.folder / "program.json")
    return [[log.waves[index] for index in waves] for _, waves in log.iter_steps(0)]


def has_note(run):
    return any("a pass changed" in note for note in run.summary["notes"])


@pytest.mark.slow
def test_reused_steps_equal_counted_steps_also_where_they_differ(tmp_path):
    reused = launch(tmp_path)
    counted = launch(tmp_path, "counted")
    assert list_steps(reused) == list_steps(counted)
    assert reused.steps.train_loss.tolist() == counted.steps.train_loss.tolist()
    assert reused.summary["caveats"] == counted.summary["caveats"]
    assert [step for step in range(STEPS) if reused.steps.modes[step]] == [0, 1, 2, 12, 14, RECOUNTED_STEP]
    assert [step for step in range(STEPS) if reused.steps.forward_modes[step]] == [0, 1, 2, 12, 14, RECOUNTED_STEP]
    assert not has_note(reused)


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("dependency", ["read", "select"])
def test_forward_pass_that_depends_on_values_is_always_counted(tmp_path, dependency):
    run = launch(tmp_path, dependency)
    assert run.steps.forward_modes.all()
    assert not has_note(run)


@pytest.mark.slow
def test_further_differentiable_operator_in_a_forward_pass_is_named_in_its_step(tmp_path):
    run = launch(tmp_path, "activation")
    assert has_note(run)
    assert not run.steps.forward_modes[ODD_STEP - 1]
    assert run.steps.forward_modes[ODD_STEP:].all()


@pytest.mark.slow
def test_communication_hook_is_counted_in_every_step(tmp_path):
    assert launch(tmp_path, "hook").steps.modes.all()


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(("change", "first_counted"), [("matmul", ODD_STEP), ("elementwise", RECOUNTED_STEP)])
def test_unforeseen_change_is_named_and_ends_the_reuse(tmp_path, change, first_counted):
    run = launch(tmp_path, change)
    assert has_note(run)
    assert not run.steps.modes[first_counted - 1]
    assert run.steps.modes[first_counted:].all()
