"""The layouts in which training programs log their losses."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

NUMBER = r"[-+]?(?:\d+(?:\.\d+)?(?:[eE][-+]?\d+)?|(?i:nan|inf)\b)"
_SEPARATOR = "[,.'_ \u00a0\u202f]"
#: A step. Only a comma separates thousands for certain; the others do if the total after them has one too.
COUNT = rf"(?:\d{{1,3}}(?:(?:,\d{{3}})+|(?:{_SEPARATOR}\d{{3}})+(?= */ *\d{{1,3}}{_SEPARATOR}\d{{3}}))(?!\d)|\d+)"
#: What follows the step in ``10/120``.
OF_TOTAL = rf" */ *(?:\d{{1,3}}(?:{_SEPARATOR}\d{{3}})+(?!\d)|\d+)"
_STEP = rf" *(?P<step>{COUNT})(?:{OF_TOTAL})?"
_TRAIN = rf" *(?P<train_loss>{NUMBER})"
_VAL = rf" *(?P<val_loss>{NUMBER})"


class LogLayout(NamedTuple):
    """How one program prints and names its losses.

    Attributes:
        lines: patterns of the lines that identify its printed log. Named groups become columns: ``step`` counts
            completed optimizer steps, ``index`` counts them from zero, and ``iter`` counts micro-batches.
        other_lines: patterns of lines that other programs print too.
        batch: a pattern whose group is the number of tokens per step.
        columns: patterns of the columns that together identify its tables and event files.
    """

    name: str
    lines: tuple[str, ...] = ()
    other_lines: tuple[str, ...] = ()
    batch: str | None = None
    columns: tuple[str, ...] = ()


# transformers: trainer_callback.py. Its lines have no step; see simdist._src.extras.loss_logs.trainer_log_steps.
TRAINER = LogLayout(
    "Trainer",
    (
        rf"\{{'loss': '?{_TRAIN}.*?'epoch': '?(?P<epoch>{NUMBER})",
        rf"'eval_loss': '?{_VAL}.*?'epoch': '?(?P<epoch>{NUMBER})",
    ),
    (rf"'train_runtime': '?(?P<train_runtime>{NUMBER}).*?'epoch': '?(?P<epoch>{NUMBER})",),
    columns=(r"(train/)?(train_runtime|total_flos)|eval[_/]runtime",),
)
# llamafactory/train/callbacks.py. It prints as the Trainer does.
LLAMA_FACTORY = LogLayout("LLaMA-Factory", columns=("current_steps", "total_steps"))
# litgpt/pretrain.py and finetune/. The "val:" of a training line repeats an earlier evaluation, and older
# versions label the micro-batch of an evaluation as a step.
LITGPT = LogLayout(
    "LitGPT",
    (
        rf"iter +(?P<iter>\d+) step{_STEP} \| loss train:{_TRAIN}",
        rf"iter (?P<iter>\d+) (?:\| )?step{_STEP}: loss{_TRAIN}, iter time",
    ),
    (rf"(?:iter|step) (?P<iter>\d+): val loss{_VAL}", rf"Final evaluation \| val loss:{_VAL}"),
    columns=("iter", "iter_time", "loss", "total_tokens"),
)
#: In order of precedence: Megatron-DeepSpeed prints the lines of both programs.
LAYOUTS = (
    TRAINER,
    LLAMA_FACTORY,
    LITGPT,
    # megatron/training/training.py. It calls the loss on the test set a validation loss too.
    LogLayout(
        "Megatron",
        (
            (
                rf"iteration *(?P<step>{COUNT}){OF_TOTAL} \|(?: consumed samples: *(?P<samples>\d+) \|)?"
                rf"(?: consumed tokens: *(?P<tokens>\d+) \|)?.*? lm[ _]loss:{_TRAIN}"
            ),
            # A line has no loss if all of its steps were skipped.
            rf"iteration *(?P<step>{COUNT}){OF_TOTAL} \|.* number of (?P<train_loss>nan) iterations: +[1-9]",
            rf"validation loss at iteration{_STEP}(?: on validation set)? \| lm[ _]loss value:{_VAL}",
        ),
        (rf"validation loss at the end of training for val data \| lm loss value:{_VAL}",),
        columns=(r"(.*/)?lm loss( validation)?( vs samples)?",),
    ),
    # deepspeed/runtime/pipe/engine.py
    LogLayout("DeepSpeed", (rf"steps:{_STEP} loss:{_TRAIN} .*iter time \(s\)",), columns=(r"Train/Samples/\w+_loss",)),
    # torchtitan/components/metrics.py. Pipeline stages without the loss print a negative placeholder.
    LogLayout(
        "torchtitan",
        (rf"validate step:{_STEP}  loss:(?! *-){_VAL}", rf"\bstep:{_STEP}  loss:(?! *-){_TRAIN}"),
        columns=("loss_metrics/global_avg_loss",),
    ),
    # train.py. Both lines give the loss of the model after that many steps.
    LogLayout(
        "nanoGPT",
        (
            rf"iter{_STEP}: loss{_TRAIN}, time \d",
            rf"step{_STEP}: train loss (?P<mean_train_loss>{NUMBER}), val loss{_VAL}",
        ),
        batch=r"tokens per iteration will be: ([\d,]+)",
    ),
    # train_gpt2.py, on stdout and in log.txt
    LogLayout(
        "build-nanogpt",
        (rf"^step +(?P<index>\d+) \| loss:{_TRAIN} \| lr", rf"^(?P<index>\d+) train {_TRAIN}$"),
        (rf"^validation loss:{_VAL}", rf"^{_STEP} val {_VAL}$"),
        batch=r"total desired batch size: ([\d,]+)",
    ),
    # train_gpt.py
    LogLayout(
        "modded-nanogpt",
        (rf"step: *(?P<step>{COUNT}){OF_TOTAL} (?:train_loss:{_TRAIN}|val_loss:{_VAL})",),
    ),
)


def split_count(text: str) -> tuple[int, int | None] | None:
    """Return a step and the total after it, if any, or None for any other string.

    >>> [split_count(text) for text in ("10/120", "[1 000 / 12 000]", "1,000", "1.5")]
    [(10, 120), (1000, 12000), (1000, None), None]
    """
    if len(text) > 100 or not (match := re.fullmatch(rf"[\[( ]*({COUNT})({OF_TOTAL})?[\]): ]*", text)):
        return None
    return int(re.sub(r"\D", "", match[1])), int(re.sub(r"\D", "", match[2])) if match[2] else None


def find_text_layout(text: str) -> LogLayout | None:
    """Return the layout of a printed log without terminal colors, or None if it is unknown."""
    return next(
        (layout for layout in LAYOUTS if any(re.search(line, text, re.MULTILINE) for line in layout.lines)), None
    )


def find_table_layout(names: Sequence[str]) -> LogLayout | None:
    """Return the layout of a table with these metrics, or None if it is unknown."""
    for layout in LAYOUTS:
        if layout.columns and all(any(re.fullmatch(column, name) for name in names) for column in layout.columns):
            return layout
    return None
