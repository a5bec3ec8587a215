"""One run, logged in each known layout and in unknown ones, gives the same curve, at once or as advised."""

from __future__ import annotations

import json
import re
import shlex

import pandas as pd
import pytest

from simdist._src.extras.loss_logs.curves import BatchMismatchError, read_loss_curve
from simdist.errors import InputError

TRAIN = {step: 9 - step / 4 for step in range(1, 13)}
VALIDATION = {4: 8.625, 8: 7.125, 12: 7.375}
BAR = "\r 50%|##   | {step}/12 [00:01<00:01]"
TRAINER = "{{'loss': {loss}, 'learning_rate': 0.1, 'epoch': {epoch}}}"
TRAINER_EVAL = "{{'eval_loss': '{loss}', 'eval_runtime': '1', 'epoch': '{epoch}'}}"
TRAINER_END = "{'train_runtime': 5.0, 'train_loss': 7.5, 'epoch': 2.0}\n{'eval_loss': 7.125, 'epoch': 2.0}\n"
TITAN = "[titan] 10:01:00 - INFO - \x1b[31mstep: {step:2}  \x1b[32mloss: {loss:7.4f}  tps: 9"
MEGATRON = " iteration {step:8}/  12 | consumed samples: {samples:9} | lm loss: {loss:E} | loss scale: 1.0 |"


def write_log(train, validation, start="", end=""):
    """Log a run whose steps have 4 micro-batches, 8 samples and 800 tokens."""
    lines = []
    for step in TRAIN:
        counters = {"index": step - 1, "micro": 4 * step, "within": 4 * step - 1, "samples": 8 * step}
        counters |= {"tokens": 800 * step, "epoch": round(step / 6, 2), "step": step, "train": TRAIN[step]}
        for line, losses in ((train, TRAIN), (validation, VALIDATION)):
            if line and step in losses:
                lines.append(line.format(loss=losses[step], **counters) + "\n")
    return start + "".join(lines) + end


LOGS = {
    "Trainer bars": write_log(f"\r{TRAINER}\n{BAR}", f"  0%|  | 0/3 [0]\r{TRAINER_EVAL}\n{BAR}", end=TRAINER_END),
    "Trainer buffered": write_log(TRAINER, TRAINER_EVAL, write_log(BAR, ""), TRAINER_END + BAR.format(step=12)),
    "Trainer header": write_log(
        TRAINER, TRAINER_EVAL, "* Running training *\nNum examples = 48\nTotal train batch size (all) = 8\n"
    ),
    "LLaMA-Factory": write_log(
        '{{"current_steps": {step}, "total_steps": 12, "loss": {loss}}}',
        '{{"current_steps": {step}, "total_steps": 12, "eval_loss": {loss}}}',
        end='{"current_steps": 12, "total_steps": 12}\n{"current_steps": 12, "total_steps": 12, "eval_loss": 7.1}\n',
    ),
    "torchtitan": write_log(TITAN, TITAN.replace("mstep", "mvalidate step")),
    "torchtitan ranks": write_log(
        f"{TITAN}\nstep: {{step}}  loss: -1.0\n{TITAN}", "validate step: {step}  loss: {loss}"
    ),
    "Megatron": write_log(
        MEGATRON,
        " validation loss at iteration {step} | lm loss value: {loss:E} | lm loss PPL: 9 |",
        end=" validation loss at iteration 12 on test set | lm loss value: 1.0E+00 |\n",
    ),
    "LitGPT": write_log(
        "Epoch 1 | iter {within} step {index} | loss train: 1.0, val: 2.0 | iter time: 1 ms\n"
        "Epoch 1 | iter {micro} step {step} | loss train: {loss}, val: 2.0 | iter time: 1 ms (step)",
        "iter {micro}: val loss {loss}, val time: 1 ms",
        end="Final evaluation | val loss: 7.300 | val ppl: 9\n",
    ),
    "LitGPT old": write_log("iter {micro} step {step}: loss {loss}, iter time: 1ms", "step {micro}: val loss {loss}"),
    "LitGPT pretraining": write_log(
        "{micro},{within},0.1,{loss},{tokens},",
        ",{within},,,,{loss}",
        "iter,step,iter_time,loss,total_tokens,val_loss\n",
        ",48,,,,7.3\n",
    ),
    "LitGPT fine-tuning": write_log(
        "{within},{within},0.1,1.0,0,{index},\n{micro},{micro},0.1,{loss},0,{step},",
        ",{micro},,,,,{loss}",
        "iter,step,iter_time,loss,total_tokens,learning_rate,val_loss\n",
        ",3,,,,,7.3\n",
    ),
    "LitGPT events": write_log(
        "{micro},{within},{step},0.1,{loss},0,",
        ",{within},,,,,{loss}",
        "iter,step,metrics/step,iter_time,loss,total_tokens,val_loss\n",
    ),
    "nanoGPT": write_log(
        "iter {step}: loss {loss}, time 9.1ms, mfu 1%",
        "step {step}: train loss 1.0, val loss {loss}",
        "tokens per iteration will be: 800\n",
    ),
    "build-nanogpt": write_log(
        "step {index:5} | loss: {loss} | lr 1", "validation loss: {loss}", "validation loss: 11\n"
    ),
    "build-nanogpt file": write_log("{index} train {loss}", "{step} val {loss}\n{step} hella 0.25", "0 val 11.0\n"),
    "modded-nanogpt": write_log("step:{step}/12 train_loss:{loss} t:1", "step:{step}/12 val_loss:{loss} t:1"),
}


@pytest.fixture
def read(tmp_path):
    def read(text, name="train.log", tokens=800, **options):
        (tmp_path / name).write_text(text)
        return read_loss_curve(tmp_path / name, tokens, **{"samples_per_step": 8, "accumulate": 4, **options})

    return read


def parse_advice(message):
    option, value = shlex.split(re.search(r"--(loss-pattern|step-column|token-column) '[^']+'", str(message))[0])
    return {option.removeprefix("--").removeprefix("loss-").replace("-", "_"): value}


@pytest.mark.parametrize("name", LOGS)
def test_known_layout_is_read_from_the_file_alone(read, name):
    curve = read(LOGS[name], accumulate=1)
    assert (curve.train, curve.validation) == (TRAIN, VALIDATION)
    assert f" {name.split()[0]} " in curve.reading[0]
    assert not re.search("restart|assumed", " ".join(curve.notes))


def test_deepspeed_pipeline_output_is_read(read):
    assert read(write_log("steps: {step} loss: {loss} aux: 0.1 iter time (s): 1.0", "")).train == TRAIN


def test_reading_gives_the_axis_columns_ends_and_omissions(read):
    assert read(LOGS["Megatron"]).reading == (
        "Read as a Megatron log, with steps from 'step'.",
        "Training loss 'train_loss': 8.75 at step 1 to 6 at step 12 (12 points).",
        "Validation loss 'val_loss': 8.625 at step 4 to 7.375 at step 12 (3 points).",
        "Lines with a loss that were left out: 1, as in line 16.",
    )


@pytest.mark.parametrize(
    "parts",
    [
        ("step {step} loss {loss}", "eval step {step} loss {loss}"),
        ("[train] step={step} loss={loss}", "[valid] step={step} loss={loss}", "", "[test] step=12 loss=1.0\n"),
        ("step {step} | train | loss {loss}", "step {step} | val | loss {loss}"),
        ("Step {step}/12 aux_loss 0.1 loss {loss}", "Validation loss: {loss}\nbest Validation loss: 1.0"),
        ("step {step} train/loss {loss}", "step {step} train/loss {train} val/loss {loss}"),
        ("step {step} loss {loss}", "step {step} val loss {loss} loss {train}"),
        ("iter {micro} step {step} loss {loss}", "iter {micro} val loss {loss}"),
        ("step {micro} update {step} loss {loss}", "update {step} val_loss {loss}"),
        ("micro step {micro}, step {step}, loss {loss}", "val loss {loss}", "val loss 11.0\n"),
        ("micro_step {micro} loss {loss}", "micro_step {micro} val loss {loss}"),
        ("step 1/1 global_step {step} loss {loss}", "val loss {loss} at global_step {step}"),
        ("{{'loss': {loss}, 'step': {step}}}", "{{'eval_loss': {loss}, 'step': {step}}}"),
        ("{micro},{step},{loss},", "{micro},,,{loss}", "step,update,loss,val_loss\n"),
        ("{micro},{tokens},{loss},", "{micro},{tokens},,{loss}", "step,tokens,loss,val_loss\n"),
        ("{samples},{step},{loss},", "{samples},{step},,{loss}", "step,iteration,loss,val_loss\n"),
    ],
    ids=lambda parts: parts[0],
)
def test_advice_of_an_error_gives_the_curve(read, parts):
    text = write_log(*parts)
    with pytest.raises(InputError) as error:
        read(text)
    curve = read(text, **parse_advice(error.value))
    assert (curve.train, curve.validation) == (TRAIN, VALIDATION)


@pytest.mark.parametrize(
    ("parts", "pattern"),
    [
        (("iter {micro} step {step} loss {loss}", "val loss {loss}"), r"iter (\d+).*loss (\S+)"),
        ((TITAN, "at step: {step} val_loss={loss}"), None),
        (("{micro},{step},{loss},", "{micro},{step},,{loss}", "global_step,update,loss,val_loss\n"), None),
    ],
)
def test_advice_of_a_note_gives_the_curve(read, parts, pattern):
    text = write_log(*parts)
    curve = read(text, **parse_advice(read(text, pattern=pattern).notes[0]))
    assert (curve.train, curve.validation) == (TRAIN, VALIDATION)


@pytest.mark.parametrize(
    ("name", "pattern"),
    [
        ("torchtitan", r"step:\s*(?P<step>\d+).*?loss:\s*(?P<train_loss>\S+)"),
        ("torchtitan", r"step:\s*(\d+).*?loss:\s*(\S+)"),
        ("Megatron", r"iteration +(?P<step>\d+).*?lm loss(?:: (?P<loss>\S+)| value: (?P<val_loss>\S+))"),
    ],
)
def test_pattern_that_matches_several_splits_keeps_them_apart(read, name, pattern):
    curve = read(LOGS[name], pattern=pattern)
    assert (curve.train, curve.validation) == (TRAIN, VALIDATION)


@pytest.mark.parametrize(
    "parts",
    [
        ("{samples},{loss},", "{samples},,{loss}", "consumed_samples,loss,val_loss\n"),
        ("{within},1,\n{micro},{loss},", "{micro},,{loss}", "micro_step,loss,val_loss\n"),
        ("{within},{index},1,\n{micro},{step},{loss},", "{micro},,,{loss}", "iter,step,loss,val_loss\n"),
    ],
)
def test_samples_and_micro_batches_are_converted(read, parts):
    curve = read(write_log(*parts), "metrics.csv")
    assert (curve.train, curve.validation) == (TRAIN, VALIDATION)


def test_other_batch_of_a_log_is_reported(read):
    half = {"tokens": 400, "samples_per_step": 4, "accumulate": 2}
    monitor = (write_log("{samples},{loss}", "", "step,train_loss\n"), "Train_Samples_train_loss.csv")
    for source in ((LOGS["nanoGPT"],), (LOGS["Megatron"],), monitor):
        with pytest.raises(BatchMismatchError) as error:
            read(*source, **half)
        assert error.value.tokens_per_step == 800
    assert max(read(*monitor, **half, step_column="step").train) == 24


def test_unconfirmed_iterations_get_a_note_under_accumulation(read):
    assert "micro_step" in read("iter,loss\n4,3\n8,2\n").notes[0]
    assert not read("iter,loss\n4,3\n8,2\n", accumulate=1).notes


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (write_log(TRAINER, TRAINER_EVAL), "trainer_state.json"),
        ("samples,loss\n8,3\n16,2\n", "against samples"),
        ("micro_step,loss\n4,3\n8,2\n", "counts micro-batches"),
    ],
    ids=["epochs", "samples", "micro-batches"],
)
def test_axis_that_cannot_be_converted_is_rejected(read, text, words):
    with pytest.raises(InputError, match=words):
        read(text, "out.log" if "{" in text else "metrics.csv", tokens=None, samples_per_step=None, accumulate=None)


@pytest.mark.parametrize("write", [json.dumps, lambda rows: pd.DataFrame(rows).to_csv(na_rep="NaN")])
@pytest.mark.parametrize(
    ("last", "final", "added"), [(12, 7.125, {}), (12, 1.0, {}), (13, 7.125, {}), (13, 7.5, {13: 7.5})]
)
def test_evaluation_after_training_counts_only_for_the_last_model(read, write, last, final, added):
    rows = [{"step": step, key: x} for step, x in VALIDATION.items() for key in ("loss", "eval_loss")]
    rows += [{"step": last, "train_runtime": 5.0}, {"step": last, "eval_loss": final}]
    assert read(write(rows)).validation == VALIDATION | added
