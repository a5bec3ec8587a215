"""The column definitions of ``steps.parquet``, shared by writers, readers, ``simdist retime`` and trackers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple


class StepColumn(NamedTuple):
    """The definition of one column of ``steps.parquet``, a run's table of per-step metrics.

    Attributes:
        chart: the metric name used by experiment trackers.
        needed: what a valid file must contain: ``"every row"`` (no nulls), ``"column"`` (nulls allowed) or
            ``"nothing"`` (the column is optional). New columns must be optional, because older runs lack them; they
            then read as not measured.
        type: the Arrow type name.
    """

    chart: str
    needed: Literal["every row", "column", "nothing"] = "nothing"
    type: str = "float64"


COLUMNS = {
    "step": StepColumn("step", "every row", "int64"),
    "train_loss": StepColumn("train/loss", "column"),
    "val_loss": StepColumn("val/loss", "column"),
    # mean of the replicas' individual losses if evaluation.of is "both"; else null
    "val_loss_each": StepColumn("val/loss_each"),
    # sqrt(mean_i ||x_i - mean||^2) / ||mean|| of the replicas' parameters in evaluated steps, if they can differ
    "replica_drift": StepColumn("train/replica_drift"),
    # the same for the parameters whose mean was validated, after the step's synchronization
    "scored_drift": StepColumn("val/replica_drift"),
    "lr": StepColumn("train/lr", "column"),
    # norm of the mean gradient before clipping (clip_grad_scope "replica": mean of the replicas' norms); null
    # without clip_grad_norm
    "grad_norm": StepColumn("train/grad_norm"),
    # examples in the step over all workers if the schedule varies their number; else null
    "batch_size": StepColumn("train/batch_size"),
    # if the schedule bans workers: the share of attackers among the workers banned so far, the share of attackers
    # banned so far, and their harmonic mean; null where undefined
    "detection_precision": StepColumn("detection/precision"),
    "detection_recall": StepColumn("detection/recall"),
    "detection_f1": StepColumn("detection/f1"),
    "simulated_seconds": StepColumn("time/simulated_seconds", "every row"),
    "compute_seconds": StepColumn("time/compute_seconds", "every row"),
    # step time minus compute time; if workers drift apart and a step is shorter than its mean compute time, this is
    # zero and later steps absorb the difference
    "exposed_comm_seconds": StepColumn("time/exposed_comm_seconds", "every row"),
    "hidden_comm_seconds": StepColumn("time/hidden_comm_seconds"),
    "sent_bytes_total": StepColumn("sent/bytes_total", "every row", "int64"),
    "sent_bytes_per_worker": StepColumn("sent/bytes_per_worker", "every row"),
    "wall_seconds": StepColumn("time/wall_seconds", "column"),
}
#: step time breakdown: the first two sum to the step time, and the third is part of the first
STEP_TIME_COLUMNS = ("compute_seconds", "exposed_comm_seconds", "hidden_comm_seconds")
#: the columns that come from the simulated clock's fields of the same names; retiming a run replaces them
TIME_COLUMNS = ("simulated_seconds", *STEP_TIME_COLUMNS)
#: the columns that ``simdist launch`` fills in itself, so that the launched script cannot log them
RESERVED_COLUMNS = frozenset({"step", "sent_bytes_total", "sent_bytes_per_worker", "wall_seconds", *TIME_COLUMNS})
#: the columns whose last values, where defined, are copied to ``summary.json``
DETECTION_COLUMNS = ("detection_precision", "detection_recall", "detection_f1")


def derive_columns(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Compute the F1 score of detecting malicious workers from a step's ``metrics``; return ``{}`` without a recall.

    >>> derive_columns({"detection_precision": 1.0, "detection_recall": 0.25}), derive_columns({})
    ({'detection_f1': 0.4}, {})
    """
    precision = metrics.get("detection_precision")
    recall = metrics.get("detection_recall")
    if recall is None:
        return {}
    return {"detection_f1": 2 * precision * recall / (precision + recall) if precision and recall else 0.0}


def is_metric_column(name: str) -> bool:
    """Return whether the column ``name`` holds a validation metric other than the loss, such as ``val_accuracy``."""
    return name.startswith("val_") and name not in COLUMNS and not name.startswith("val_loss_path")
