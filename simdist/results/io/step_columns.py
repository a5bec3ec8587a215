"""The columns of ``steps.parquet``, declared once: writers, readers, re-timings and trackers follow from this."""

from __future__ import annotations

from typing import Literal, NamedTuple


class StepColumn(NamedTuple):
    """A column.

    Attributes:
        chart: the name that charts usually give it.
        needed: what a run that is not damaged has: a value in ``every row``, or at least the ``column``. A new column
            needs ``nothing``, as runs of earlier versions lack it; it reads as not measured there.
        type: Arrow's.
    """

    chart: str
    needed: Literal["every row", "column", "nothing"] = "nothing"
    type: str = "float64"


COLUMNS = {
    "step": StepColumn("step", "every row", "int64"),
    "train_loss": StepColumn("train/loss", "column"),
    "val_loss": StepColumn("val/loss", "column"),
    # the mean of what each replica has by itself, with evaluation.of both; else null
    "val_loss_each": StepColumn("val/loss_each"),
    "lr": StepColumn("train/lr", "column"),
    # of the mean gradient before it is clipped; null without clip_grad_norm
    "grad_norm": StepColumn("train/grad_norm"),
    "simulated_seconds": StepColumn("time/simulated_seconds", "every row"),
    "compute_seconds": StepColumn("time/compute_seconds", "every row"),
    "exposed_comm_seconds": StepColumn("time/exposed_comm_seconds", "every row"),
    "hidden_comm_seconds": StepColumn("time/hidden_comm_seconds"),
    "sent_bytes_total": StepColumn("sent/bytes_total", "every row", "int64"),
    "sent_bytes_per_worker": StepColumn("sent/bytes_per_worker", "every row"),
    "wall_seconds": StepColumn("time/wall_seconds", "column"),
}
#: how a step's time is spent: the first two add up to it, the third is part of the first
SPLIT = ("compute_seconds", "exposed_comm_seconds", "hidden_comm_seconds")
#: what clocks tell by these names, and a re-timing replaces
TIMES = ("simulated_seconds", *SPLIT)
