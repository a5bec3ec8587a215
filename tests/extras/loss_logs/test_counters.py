"""Counters that start at zero or show their total give the steps of the run that logged them."""

from __future__ import annotations

import json
import random
import re
import shlex

import pandas as pd
import pytest

from simdist._src.extras.loss_logs.curves import read_loss_curve
from simdist.errors import InputError

PLAN = {"tokens_per_step": 800, "samples_per_step": 8, "accumulate": 4}


@pytest.fixture
def read(tmp_path):
    def read(text, name="log.csv", **options):
        (tmp_path / name).write_text(text.replace("|", "\n"))
        return read_loss_curve(tmp_path / name, **{**PLAN, **options})

    return read


def read_as_advised(read, text, name="log.csv", **options):
    try:
        return read(text, name, **options)
    except InputError as error:
        option, value = shlex.split(re.search(r"--(loss-pattern|step-column|token-column) '[^']+'", str(error))[0])
        return read(text, name, **options, **{option[2:].removeprefix("loss-").replace("-", "_"): value})


def draw_log(seed):
    """Return the rows of a random run, the options that read them, and its true curves."""
    rng = random.Random(seed)
    accumulate = rng.choice([1, 2, 8])
    plan = {"tokens_per_step": 1024 * 6 * accumulate, "samples_per_step": 6 * accumulate, "accumulate": accumulate}
    sizes = {"step": 1, "micro_step": accumulate, "samples": 6 * accumulate, "tokens": plan["tokens_per_step"]}
    axis = rng.choice(["step", "micro_step", "samples"])
    other = rng.choice([name for name in ("tokens", "samples", "micro_step", "iter") if name != axis])
    sizes["iter"] = rng.choice([1, accumulate])
    lag = rng.choice([0, 1, sizes[axis]])
    interval = rng.choice([1, 2, 10])
    start = rng.choice([1, interval, 50 * interval])
    train = {step: 9 - step / 100 for step in range(start, start + 12 * interval, interval)}
    validation = {step: loss + 1 for step, loss in list(train.items())[3::4]}
    evaluated = rng.choice([[axis], [other], [axis, other]])
    rows = []
    for step, loss in train.items():
        counters = {axis: step * sizes[axis] - lag, other: step * sizes[other]}
        rows.append({**counters, "loss": loss})
        if step in validation:
            rows.append({**{name: counters[name] for name in evaluated}, "val_loss": validation[step]})
    return rows, {**plan, "step_column": axis}, (train, validation)


@pytest.mark.slow
@pytest.mark.cover(4)
@pytest.mark.parametrize("first_seed", range(0, 300, 50))
def test_random_counters_give_the_true_steps(read, first_seed):
    for seed in range(first_seed, first_seed + 50):
        rows, options, expected = draw_log(seed)
        curve = read("\n".join(map(json.dumps, rows)), "log.jsonl", **options)
        assert (curve.train, curve.validation) == expected, (seed, rows[:2])


@pytest.mark.parametrize("options", [{}, {"token_column": "total_tokens"}])
@pytest.mark.parametrize("end", ["", ",,,80,,,7.5|"])
def test_zero_based_micro_batches_of_litgpt_are_shifted_before_they_are_divided(read, options, end):
    rows = "0,40,9,39,4000,8000,|,,,39,,,9.5|0,80,7,79,8000,16000,|,,,79,,,7.5|"
    curve = read(f"epoch,iter,loss,step,tokens,total_tokens,val_loss|{rows}{end}", "metrics.csv", **options)
    assert (curve.train, curve.validation) == ({10: 9, 20: 7}, {10: 9.5, 20: 7.5})
    assert "'step' counts from zero, as 'total_tokens' shows" in curve.reading[0]
    assert any("assumed" in note for note in curve.notes) == (not options)


@pytest.mark.parametrize(
    ("text", "steps", "evidence"),
    [
        ("step,iter,loss|0,3,3|1,7,2|2,11,1|", [1, 2, 3], "'iter'"),
        ("step,tokens,loss|0,790,3|1,1600,2|2,2395,1|", [1, 2, 3], "'tokens'"),
        ("step,samples,loss|9,80,3|", [10], "'samples'"),
        ("step,tokens,iter,loss|0,0,1,3|1,800,2,2|", [1, 2], "'iter'"),
        ("step,loss|0/3,3|1/3,2|2/3,1|", [1, 2, 3], "total"),
        ("step,loss|4,3|9,2|14,1|", [5, 10, 15], "interval"),
        ("micro_step,loss|3,3|7,2|", [1, 2], "size of a step"),
        ("samples,loss|7,3|15,2|", [1, 2], "size of a step"),
        ("micro_step,loss|0,9|3,3|5,9|7,2|", [1, 2], "first micro-batch"),
        ("trainer/global_step,samples,loss|9,72,3|19,152,2|", [10, 20], "Lightning"),
        ("step,samples,loss|4,32,3|9,72,2|14,112,1|", [4, 9, 14], "completed training, as 'samples'"),
        ("step,tokens,loss|0,0,3|1,800,2|", [1], "completed training, as 'tokens'"),
        ("step,loss|0/2,3|1/2,2|2/2,1|", [1, 2], "no other counter"),
        ("step,iter,loss|0,0,3|1,1,2|", [1], "no other counter"),
    ],
)
def test_reading_shows_where_the_counter_starts(read, text, steps, evidence):
    curve = read(text)
    assert list(curve.train) == steps
    assert evidence in curve.reading[0]


def test_counters_that_disagree_are_noted(read):
    curve = read("step,tokens,iter,loss|10,8000,11,3|20,16000,21,2|")
    assert list(curve.train) == [10, 20]
    assert "'tokens' and 'iter'" in curve.notes[0]


@pytest.mark.parametrize(
    "text",
    [
        "step,tokens,loss,val_loss|0,,,9|0,800,3,|1,1600,2,|2,,,5|2,2400,1,|3,3200,1,|4,,,4|",
        "step,tokens,loss,val_loss|0,800,3,|1,1600,2,|1,,,5|2,2400,1,|3,3200,1,|3,,,4|",
        "step,tokens,loss,val_loss|0,800,3,|1,,,5|2,2400,1,|3,,,4|",
        "step,tokens,loss,val_loss|0,800,3,|2,1600,,5|2,2400,1,|4,3200,,4|",
        "step,iter,loss,val_loss|0,2,9,|0,4,3,|1,6,9,|1,8,2,|1,,,5|2,12,1,|3,16,1,|3,,,4|5,24,1,|",
        "step,iter,loss,val_loss|0,16,3,|1,32,2,|,32,,5|2,48,1,|3,64,1,|,64,,4|",
    ],
    ids=["before the step", "after the step", "between training rows", "own tokens", "within steps", "few steps"],
)
def test_validation_rows_are_shifted_only_if_they_count_from_zero(read, text):
    assert read(text).validation == {2: 5, 4: 4}


def test_validation_row_right_after_a_training_step_is_shifted_with_the_others(read):
    text = "step,tokens,loss,val_loss|0,800,3,|5,4800,2,|6,,,5|10,8800,1,|12,,,4|15,12800,1,|"
    assert read(text).validation == {7: 5, 13: 4}


COUNTS = ["{}/{}", "{} / {}", "{:,}/{:,}", "[{:5}/{}]", "{:_}/{:_}"]


def format_steps(count, separator):
    return {step: count.format(step, 12_000).replace("_", separator) for step in (500, 1000, 12_000)}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["csv", "jsonl", "parquet", "Trainer", "modded-nanogpt", "unknown"])
@pytest.mark.parametrize(("count", "separator"), [*((x, " ") for x in COUNTS), *((COUNTS[-1], x) for x in ".'\u202f")])
def test_step_of_a_total_is_read_in_every_format(read, tmp_path, kind, count, separator):
    steps = format_steps(count, separator)
    frame = pd.DataFrame({"global_step/max_steps": steps.values(), "loss": [3.5, 2.5, 1.5]})
    lines = {
        "Trainer": "{{'loss': {1}, 'epoch': 0.0, 'global_step/max_steps': '{0}'}}",
        "modded-nanogpt": "step:{0} train_loss:{1} time:1s",
        "unknown": "12:00:01 Step {0} loss {1}",
    }
    if kind in lines:
        text = "".join(lines[kind].format(*row) + "\n" for row in frame.to_numpy())
        curve = read_as_advised(read, text, "out.log")
    elif kind == "parquet":
        frame.to_parquet(tmp_path / "log.parquet")
        curve = read_loss_curve(tmp_path / "log.parquet", 800)
    else:
        curve = read(frame.to_csv() if kind == "csv" else frame.to_json(orient="records", lines=True), f"log.{kind}")
    assert curve.train == {500: 3.5, 1000: 2.5, 12_000: 1.5}


def test_step_of_a_summary_row_is_not_the_axis(read):
    rows = [{"loss": 3, "global_step/max_steps": "10/20"}, {"loss": 2, "global_step/max_steps": "20/20"}]
    curve = read("\n".join(map(json.dumps, [*rows, {"global_step": 20}])), "logging.jsonl")
    assert (curve.train, curve.columns["step"]) == ({10: 3, 20: 2}, "global_step/max_steps")


@pytest.mark.parametrize(
    ("text", "options", "value"),
    [
        ("step 1,000/2,000 loss 3|", {"pattern": r"step (\d+).*loss (\S+)"}, "'1'"),
        ("step,loss|1/2/3,3|", {}, "1/2/3"),
        ("step,loss|1.5/20,3|", {}, "1.5/20"),
        ("step,loss|1,1/2|", {}, "1/2"),
        ("step,loss|1/2,5|2/2,4|1/2,3|2/2,2|", {}, "line 4"),
    ],
    ids=["part of a step", "date", "fraction", "loss", "steps of an epoch"],
)
def test_other_quotients_are_rejected(read, text, options, value):
    with pytest.raises(InputError, match=re.escape(value)):
        read(text, **options)
