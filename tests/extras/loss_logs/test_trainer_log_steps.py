"""The Trainer's printed log gives the true steps or an error, although its epochs are rounded."""

from __future__ import annotations

from dataclasses import replace

import pytest

from simdist._src.extras.loss_logs.curves import read_loss_curve
from simdist.errors import InputError
from tests.extras.loss_logs.trainer_runs import TrainerRun, draw_run

PRETRAINING = TrainerRun(examples=6_400_000, micro_batch=64, epochs=1, stop=1490)
#: Its epochs also fit a loss every 498 or 499 steps.
SPARSE = TrainerRun(examples=100_000, epochs=1, logging_steps=500)


@pytest.fixture
def read(tmp_path):
    def read(text, name="train.log", **options):
        (tmp_path / name).write_text(text)
        return read_loss_curve(tmp_path / name, None, **options)

    return read


def assert_true_curve(curve, run):
    assert (curve.train, curve.validation) == (run.get_losses("loss"), run.get_losses("eval_loss"))
    assert not any("assumed" in note for note in curve.notes)


@pytest.mark.slow
@pytest.mark.cover(3)
@pytest.mark.parametrize("style", ["header", "buffered"])
@pytest.mark.parametrize("first_seed", range(0, 200, 20))
def test_random_run_gives_the_true_steps_or_an_error(read, first_seed, style):
    accepted = 0
    for run in map(draw_run, range(first_seed, first_seed + 20)):
        try:
            curve = read(run.print_log(style))
        except InputError:
            continue
        accepted += 1
        if any("assumed that evaluations" in note for note in curve.notes):
            assert curve.train == run.get_losses("loss"), run
            assert list(curve.validation) == pytest.approx(list(run.get_losses("eval_loss")), rel=0.021), run
        else:
            assert_true_curve(curve, run)
    assert accepted >= (10 if style == "header" else 2)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_random_run_is_read_with_progress_bars_or_its_arguments(read, seed):
    run = draw_run(seed)
    assert_true_curve(read(run.print_log("bars")), run)
    arguments = f"logging_first_step={run.first_step},\n"
    for name, interval in (("logging", run.logging_steps), ("eval", run.eval_steps)):
        arguments += f"{name}_strategy=IntervalStrategy.EPOCH,\n" if interval == 0 else f"{name}_steps={interval},\n"
    if run.logging_steps and run.eval_steps != 0:
        assert_true_curve(read(arguments + run.print_log()), run)


@pytest.mark.parametrize(
    "run",
    [
        PRETRAINING,
        replace(PRETRAINING, first_step=True, stop=1600),
        replace(PRETRAINING, start=400, stop=3000),
        replace(PRETRAINING, max_steps=400, stop=0),
        replace(PRETRAINING, eval_steps=10, stops_early=True),
        replace(PRETRAINING, version=5, stop=30),
        replace(SPARSE, decay="linear"),
        replace(SPARSE, decay="cosine", version=5),
        TrainerRun(examples=3290, micro_batch=6, epochs=10, logging_steps=500, eval_steps=0),
        *(TrainerRun(examples=300, accumulate=4, logging_steps=0, leftover=x) for x in ("drop", "carry", "step")),
    ],
)
def test_run_with_one_possible_schedule_is_read(read, run):
    assert_true_curve(read(run.print_log()), run)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "setting"),
    [
        (SPARSE, "logging_steps"),
        (replace(PRETRAINING, stop=300), "logging_steps"),
        (replace(PRETRAINING, max_steps=400, stop=200, eval_steps=10, stops_early=True), "logging_steps"),
        (replace(PRETRAINING, logging_steps=100, eval_steps=3050, stop=6000), None),
    ],
)
def test_ambiguous_run_is_read_with_the_advised_line(read, run, setting):
    if setting:
        with pytest.raises(InputError, match=f"{setting}=N"):
            read(run.print_log())
    line = f"logging_steps={run.logging_steps} logging_first_step=False eval_steps={run.eval_steps}\n"
    assert_true_curve(read(run.print_log() + line), run)


def test_uncertain_evaluations_are_noted_or_rejected(read):
    run = replace(PRETRAINING, eval_steps=700)
    curve = read(run.print_log())
    assert curve.validation == run.get_losses("eval_loss")
    assert "by up to 8 steps" in curve.notes[0]
    with pytest.raises(InputError, match="eval_steps=N"):
        read(replace(PRETRAINING, logging_steps=100, eval_steps=1000, stop=1900).print_log() + "logging_steps=100\n")


@pytest.mark.slow
def test_saved_checkpoints_fix_the_evaluations(read):
    run = replace(PRETRAINING, eval_steps=700)
    row = run.print_row("eval_loss", 700)
    assert_true_curve(read(run.print_log().replace(row, f"{row}\nSaving model checkpoint to out/checkpoint-700")), run)


def test_log_without_a_header_needs_the_arguments_and_the_summary(read):
    run = TrainerRun(examples=11_640, epochs=10, logging_steps=500)
    rows = "".join(run.print_row(*event) + "\n" for event in run.list_events()[:-1])
    summary = "{'train_runtime': 805.0349, 'train_steps_per_second': 18.074, 'epoch': 10.0}\n"
    assert_true_curve(read("logging_steps=500,\n" + rows + summary), run)
    for text in (rows + summary, "logging_steps=500,\n" + rows):
        with pytest.raises(InputError, match=r"trainer_state\.json"):
            read(text)


def test_rows_of_several_nodes_count_once(read):
    lines = PRETRAINING.print_log().splitlines(keepends=True)
    assert_true_curve(read("".join(2 * line for line in lines)), PRETRAINING)


def test_bar_before_a_row_in_its_line_gives_the_step(read):
    run = TrainerRun()
    steps = run.get_losses("loss")
    lines = [f"{run.print_bar(step)}{run.print_row('loss', step)}\n{run.print_bar(step + 1)}\n" for step in steps]
    assert_true_curve(read("".join(lines)), run)


@pytest.mark.parametrize(
    "text",
    [
        2 * replace(PRETRAINING, stop=300).print_log(),
        PRETRAINING.print_log().replace("'epoch': 0.01}", "'epoch': nan}"),
        "".join(x for i, x in enumerate(TrainerRun().print_log().splitlines(keepends=True)) if i != 100),
    ],
    ids=["two runs", "NaN", "missing row"],
)
def test_log_of_no_possible_run_is_rejected(read, text):
    with pytest.raises(InputError, match=r"trainer_state\.json"):
        read(text)


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("epoch,loss\n0.5,3\n1.0,2\n", r"trainer_state\.json"),
        ("epoch,loss,eval_runtime\n1.0,3,\n2.0,2,\n", r"trainer_state\.json"),
        ("epoch,step,loss\n1,50,3\n2,100,2\n", "--step-column 'step'"),
    ],
)
def test_epoch_column_is_no_axis_if_an_epoch_has_several_steps(read, text, advice):
    with pytest.raises(InputError, match=advice):
        read(text, "log.csv", step_column="epoch")


def test_whole_epochs_can_be_selected_as_steps(read):
    curve = read("epoch,loss\n1,3\n2,2\n", "log.csv", step_column="epoch")
    assert curve.train == {1: 3, 2: 2}
    assert "'epoch'" in curve.notes[0]
