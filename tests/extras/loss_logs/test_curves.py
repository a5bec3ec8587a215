"""Loss curves as logging tools write them."""

from __future__ import annotations

import hashlib
import json
import math
import pickle
import shlex
import sys

import numpy as np
import pandas as pd
import pytest

from simdist._src.extras.loss_logs.curves import BatchMismatchError, read_loss_curve
from simdist.errors import InputError

BATCH = 100
CURVE = {10: 3.5, 20: 2.5}
WANDB = (
    '"Step","a - b - val/loss","a - b - val/loss__MIN","a - b - val/loss__MAX","train-muon - val/loss"\n'
    '"10","3.5","3.5","3.5","3"\n"15","","","","2"\n"20","2.5","2.5","2.5",""'
)
HISTORY = [
    {"step": 10, "loss": 3.5, "num_input_tokens_seen": 1000},
    {"step": 20, "loss": 2.5, "num_input_tokens_seen": 2000},
    {"step": 20, "eval_loss": 2.75, "num_input_tokens_seen": 2000},
    {"step": 20, "train_loss": 3.0, "train_runtime": 5.0, "num_input_tokens_seen": 2000},
]


@pytest.fixture
def read(tmp_path):
    def read(text, name="metrics.csv", **options):
        (tmp_path / name).write_text(text.replace("|", "\n"))
        return read_loss_curve(tmp_path / name, BATCH, **options)

    return read


@pytest.mark.parametrize(
    ("text", "options", "note"),
    [
        ("step,val_loss|10,3.5|20,2.5|", {}, None),
        ("Iteration\tValidation Loss|20\t2.500|10\t3.500|", {}, None),
        ("tokens;val_loss|1.000;3,500|2.000;2,500|", {}, None),
        ('tokens,val_loss|"1,000",3.5|2k,2.5|', {}, None),
        ("tokens,val_loss|950,3.5|1901,2.5|", {}, "rounded"),
        ("step,tokens,val_loss|9,1000,3.5|19,2000,2.5|", {}, "added 1"),
        ("step,tokens,val_loss|10,100,3.5|20,100,2.5|", {}, None),
        ("step,tokens,val_loss|10,51000,3.5|20,52000,2.5|", {}, None),
        ("step,tokens,val_loss|5,10,|10,700,3.5|20,1000,2.5|", {"step_column": "step"}, "on average"),
        ("step,val_loss|0,11|10,3.5|20,2.5|", {}, "step 0"),
        ("step,val_loss,lr|10,3.5,1|20,2.5,1|30,2", {}, "cut off"),
        ('step,val_loss|10,3.5|20,2.5|"30","2', {}, "cut off"),
        ("step,val_loss|10,3.500|20,2.5", {}, "may be cut off"),
        ("step,val_loss|10,3.5|20,9|step,val_loss|20,2.5|", {}, "restart"),
        ("step,val_loss|10,3.501|10,3.5|20,2.5|", {}, "restart"),
        ("step,val_loss|5,nan|10,3.5|15,nan|20,2.5|25,nan|", {}, "missing"),
        ("step,val_loss,val_loss_each,test_loss,loss_scale|10,3.5,1,1,1|20,2.5,1,1,1|", {}, None),
        ("x,y|10,3.5|20,2.5|", {"step_column": "X", "column": "y"}, "assumed"),
        (WANDB, {"run": "a - b"}, "log calls"),
        (WANDB, {"column": "a - b"}, "log calls"),
        (WANDB, {"column": "a - b - val/loss"}, "log calls"),
        ("train/global_step,a - _step,a - eval/loss|10,0,3.5|20,1,2.5|", {}, None),
        ("trainer/global_step,a - _step,a - val_loss|9,0,3.5|19,1,2.5|", {}, "added 1"),
        ("tokens,a - _step,a - val_loss|1000,0,3.5|2000,1,2.5|", {}, None),
        ("_step,tokens,val_loss|0,1000,3.5|1,2000,2.5|", {"token_column": "tokens"}, None),
        ("Step,a,a__MIN,a__MAX|10,3.5,3,4|20,2.5,2,3|", {"run": "a"}, "aggregates"),
        ("Step,adam,train-muon|10,1,3.5|20,1,2.5|", {"run": "train-muon"}, "assumed"),
        ("run,step,val_loss|a,10,1|b,10,3.5|b,20,2.5|", {"run": "b"}, None),
        ("method,seed,step,val_loss|a,0,10,1|b,0,10,1|b,1,10,3.5|b,1,20,2.5|", {"run": "b/1"}, None),
        ("step,tag,value|10,lr,1|10,val/loss,3.5|20,val/loss,2.5|", {}, None),
        ("Wall time,Step,Value|1.5,10,3.5|2.5,20,2.5|", {}, "assumed"),
        ("[[1700000000.5, 10, 3.5], [1700000001.5, 20, 2.5]]", {}, "assumed"),
        ('{"step": [10, 20], "val_loss": [3.5, 2.5]}', {}, None),
        ('{"step": 10, "val": {"loss": 3.5}}|{"step": 20, "val": {"loss": 2.5}}|{"step": 3', {}, "cut off"),
        ("it 10 val loss 3.5|it 20 val loss 2.5|", {"pattern": r"it (\d+).*loss (\S+)"}, None),
    ],
)
def test_formats_give_the_same_validation_curve(read, text, options, note):
    curve = read(text, **options)
    assert (list(curve.validation.items()), curve.train) == (list(CURVE.items()), {})
    assert note in " ".join(curve.notes) if note else not curve.notes


@pytest.mark.parametrize(
    "text",
    [
        json.dumps({"global_step": 20, "log_history": HISTORY}, indent=2),
        json.dumps(HISTORY),
        "\n".join(map(json.dumps, HISTORY)),
        pd.DataFrame(HISTORY).to_csv(),
        pd.DataFrame(HISTORY).to_csv(na_rep="NaN"),
        "epoch,step,train_loss_step,train_loss_epoch,val_loss|0,9,3.5,,|0,19,2.5,,|0,19,,,2.75|0,19,,3,|",
        "step,split,loss|10,train,3.5|20,train,2.5|20,val,2.75|",
    ],
    ids=["trainer_state", "array", "lines", "csv", "padded", "lightning", "long"],
)
def test_sparse_logs_give_both_losses_without_averages(read, text):
    curve = read(text)
    assert (curve.train, curve.validation) == (CURVE, {20: 2.75})


@pytest.mark.parametrize(
    ("text", "options", "words"),
    [
        ("", {}, ["--losses"]),
        ("step,loss|", {}, ["'loss'"]),
        ("step,loss|0,11|", {}, ["step 0"]),
        ("step,loss,val_loss|1,2,|", {"column": "val_loss"}, ["'val_loss'"]),
        (WANDB, {}, ["--loss-run", "'a - b'", "'train-muon'"]),
        (WANDB, {"run": "train-muon", "column": "a - b - val/loss"}, ["--loss-column"]),
        ("step,loss|1,2|", {"run": "a"}, ["--loss-run", "'a'"]),
        ("step,eval_c4_loss,eval_wiki_loss|1,2,3|", {}, ["--loss-column", "eval_c4_loss", "eval_wiki_loss"]),
        ("step,loss,train_loss|1,2,3|", {}, ["--train-loss-column"]),
        ("step,loss,loss|1,2,3|", {}, ["2 columns"]),
        ("step,val_ppl|1,20|", {}, ["val_ppl", "--loss-column"]),
        ("epoch,loss|1,2|", {}, ["--step-column", "epoch"]),
        ("step,loss|1.5,2|", {}, ["line 2", "1.5"]),
        ("step,loss|-1,2|", {}, ["line 2", "-1"]),
        ("step,loss|1,2|,3|", {}, ["line 3"]),
        ("step,loss|1,abc|", {}, ["line 2", "abc"]),
        ("step,loss|1,2,5|", {}, ["line 2"]),
        ('{"step": 1, "loss": true}', {}, ["True"]),
        ('{"step": 1, "loss": 2}|{"st|{"step": 2, "loss": 1}', {}, ["line 2"]),
        ("step,loss|1,5|2,4|3,3|1,5|2,3|3,2|4,1|", {}, ["line 5", "--loss-run"]),
        ("step,loss|1,5|1,5.01|2,4|2,4.01|3,3|3,3.01|4,2|", {}, ["line 3", "--loss-run"]),
        ("step,loss|10,5|20,4|30,3|7,3|14,2|21,1|", {}, ["line 5", "--loss-run"]),
        ("step,loss|10,5|10,4|", {}, ["line 3", "--loss-run"]),
        ("1 2|", {"pattern": "("}, ["--loss-pattern"]),
        ("1 2|", {"pattern": r"(\d)"}, ["--loss-pattern"]),
        ("1 2|", {"pattern": "(a)(b)"}, ["--loss-pattern"]),
        ("1 1.1E+01|", {"pattern": r"(\d+) ([\d.]+)"}, ["line 1", "'1.1'"]),
    ],
)
def test_ambiguous_or_invalid_input_is_rejected(read, text, options, words):
    with pytest.raises(InputError) as error:
        read(text, **options)
    assert all(word in str(error.value) for word in words)


@pytest.mark.parametrize(
    ("text", "batch"),
    [
        ("step,tokens,loss|10,2000,3|", 200),
        ("step,tokens,loss|0,200,3|1,400,2|", 200),
        ("step,tokens,loss|10,50,3|20,50,2|", 50),
        ("tokens,loss|50,3|100,2|", 50),
    ],
)
def test_batch_mismatch_reports_the_batch_of_the_curve(read, text, batch):
    with pytest.raises(BatchMismatchError) as error:
        read(text)
    assert pickle.loads(pickle.dumps(error.value)).tokens_per_step == batch


def test_comparing_by_training_loss_omits_validation(read):
    curve = read("step,loss,val_loss|1,2,3|", column="loss")
    assert (curve.train, curve.validation, curve.columns) == ({1: 2}, {}, {"train": "loss", "step": "step"})


def test_selected_perplexity_is_converted(read):
    assert read("step,val_ppl|1,20|", column="val_ppl").validation == {1: pytest.approx(math.log(20))}


def test_divergence_is_kept_and_padding_is_dropped(read):
    frame = pd.DataFrame({"step": [1, 2, 3, 4], "loss": [3, 4, math.inf, None], "val_loss": [None, 5, None, None]})
    curve = read(frame.to_csv(index=False, na_rep="NaN"))
    np.testing.assert_equal((curve.train, curve.validation), ({1: 3, 2: 4, 3: math.inf, 4: np.nan}, {2: 5, 4: np.nan}))


@pytest.mark.parametrize("kind", ["csv", "parquet"])
def test_floats_round_trip_exactly(tmp_path, kind):
    losses, path = np.random.default_rng(0).lognormal(size=500), tmp_path / f"steps.{kind}"
    getattr(pd.DataFrame({"step": range(1, 501), "train_loss": losses, "val_loss": None}), f"to_{kind}")(path)
    curve = read_loss_curve(path, BATCH)
    assert curve.train == dict(enumerate(losses, start=1))
    assert (curve.name, curve.sha256, curve.notes) == (path.name, hashlib.sha256(path.read_bytes()).hexdigest(), ())


@pytest.mark.parametrize(
    "line",
    [
        "step {}/20 val_loss:{} time:1s",
        "step {}, train loss 9.0, val loss {}",
        "[rank0] \x1b[31mstep: {:4} \x1b[32mloss: {:E}\x1b[0m",
        "{{'loss': {1}, 'step': {0}}}",
        "step = {} loss = {}",
    ],
)
def test_suggested_pattern_reads_the_log(read, line):
    text = "".join(line.format(*point) + "\n" for point in CURVE.items())
    with pytest.raises(InputError) as error:
        read(text, "out.log")
    curve = read(text, "out.log", pattern=shlex.split(str(error.value).rpartition("--loss-pattern")[2])[0])
    assert (curve.validation if "val" in line else curve.train) == CURVE


def write_events(folder, time, losses, tensor=False, tag="loss"):
    pytest.importorskip("tensorboard")
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.plugins.scalar.summary_v2 import scalar_pb
    from tensorboard.summary.writer.record_writer import RecordWriter

    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"events.out.tfevents.{time}.host"
    with path.open("wb") as file:
        for step, loss in losses.items():
            summary = scalar_pb(tag, loss) if tensor else {"value": [{"tag": tag, "simple_value": loss}]}
            RecordWriter(file).write(Event(step=step, summary=summary).SerializeToString())
    return path


@pytest.mark.parametrize("tensor", [False, True])
def test_event_files_of_a_restarted_run_are_joined(tmp_path, tensor):
    killed = write_events(tmp_path / "a/train", 9, {10: 3.5, 20: 9.0, 30: 9.0}, tensor)
    killed.write_bytes(killed.read_bytes()[:-6])
    write_events(tmp_path / "a/train", 10, {20: 2.5}, tensor)
    write_events(tmp_path / "a/validation", 10, {20: 2.75}, tensor)
    write_events(tmp_path / "b", 11, {10: 1.0}, tensor)
    curve = read_loss_curve(tmp_path, BATCH, run="a")
    assert (curve.train, curve.validation, curve.run, len(curve.notes)) == (CURVE, {20: 2.75}, "a", 2)
    with pytest.raises(InputError, match="--loss-run"):
        read_loss_curve(tmp_path, BATCH)


@pytest.mark.parametrize(
    ("tags", "column"),
    [
        ({"Train/Samples/train_loss": [8, 16, 24]}, None),
        ({"Train/Samples/train_loss": [0, 8, 16]}, None),
        ({"lm loss vs samples": [8, 16, 24]}, "lm loss vs samples"),
        ({"lm loss vs tokens": [100, 200, 300]}, "lm loss vs tokens"),
        ({"lm loss": [1, 2, 3], "lm loss vs samples": [2, 6, 14]}, "lm loss vs samples"),
        ({"lm loss": [1, 2, 3], "Train/Samples/train_loss": [2, 6, 14]}, None),
    ],
)
def test_tags_against_samples_or_tokens_are_converted_to_steps(tmp_path, tags, column):
    for time, (tag, positions) in enumerate(tags.items()):
        write_events(tmp_path, time, dict(zip(positions, [4, 3, 2], strict=True)), tag=tag)
    assert read_loss_curve(tmp_path, BATCH, samples_per_step=8, train_column=column).train == {1: 4, 2: 3, 3: 2}


def test_megatron_test_loss_does_not_replace_the_last_validation_loss(tmp_path):
    write_events(tmp_path, 1, CURVE, tag="lm loss validation")
    write_events(tmp_path, 2, {20: 9.0}, tag="lm loss validation")
    assert read_loss_curve(tmp_path, BATCH).validation == CURVE


def test_damaged_event_file_is_rejected(tmp_path):
    path = write_events(tmp_path, 1, CURVE)
    path.write_bytes(b"\xff" + path.read_bytes()[1:])
    with pytest.raises(InputError, match="byte 0"):
        read_loss_curve(path, BATCH)


def test_event_file_needs_the_extra(tmp_path, monkeypatch):
    path = write_events(tmp_path, 1, CURVE)
    monkeypatch.setitem(sys.modules, "tensorboard.compat.proto.event_pb2", None)
    with pytest.raises(InputError, match=r"\[tensorboard\]"):
        read_loss_curve(path, BATCH)


@pytest.mark.parametrize(
    ("title", "end"),
    [("", ""), ("", "501,nan,|"), ("", "501,n/a,2|"), ("", "501,2"), ("", "step,loss,val_loss|"), ("Export,,|", "")],
)
def test_large_csv_reader_agrees_with_the_general_one(read, monkeypatch, title, end):
    losses = np.random.default_rng(0).lognormal(size=500).tolist()
    text = f"{title}step,loss,val_loss|" + "".join(f'{i},"{x}",|' for i, x in enumerate(losses, start=1)) + end
    expected = read(text)
    monkeypatch.setattr("simdist._src.extras.loss_logs.readers._LARGE_CSV", 1000)
    assert repr(read(text)) == repr(expected)


@pytest.mark.parametrize("number", [r"[\d.]+", r"\d\.\d\d", r"\S+"])
def test_a_pattern_for_finite_numbers_reads_divergence(read, number):
    text = "it 1 loss 3.50 val 3.60|it 2 loss 2.50 g nan|it 3 loss inf|it 4 loss -nan val NaN|best loss: inf|"
    curve = read(text, pattern=rf"it (?P<step>\d+) loss (?P<loss>{number})(?: val (?P<val_loss>{number}))?")
    np.testing.assert_equal(
        (curve.train, curve.validation), ({1: 3.5, 2: 2.5, 3: math.inf, 4: np.nan}, {1: 3.6, 4: np.nan})
    )


def test_megatron_diverges_in_a_line_without_a_loss(tmp_path):
    line = " iteration {}/ 9 | {}loss scale: 1.0 | number of nan iterations: {} |\n"
    (tmp_path / "log").write_text(line.format(1, "lm loss: 3.5E+00 | ", 0) + line.format(2, "", 1))
    np.testing.assert_equal(read_loss_curve(tmp_path / "log", None).train, {1: 3.5, 2: np.nan})


def test_divergence_at_an_unknown_step_is_an_error(read):
    with pytest.raises(InputError, match="line 5: got a loss that is not finite"):
        read("it 10|v 3.5|it 20|v 2.5|loss: nan|", pattern=r"it (?P<step>\d+)|v (?P<val_loss>\S+)")
