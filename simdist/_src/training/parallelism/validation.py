"""The validation loss and metrics of a task, computed by several workers with a result that is independent of them."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import partial
from itertools import compress, product

import torch
from torch import Tensor

from simdist._src.models.stages import Layer
from simdist._src.models.workload import Scores, Task
from simdist._src.training.parallelism.layout import Values
from simdist._src.worker.program.program import Report
from simdist._src.worker.program.worker import WorkerOps


def score_batches(ops: WorkerOps, task: Task, params: Values, buffers: Values, share: slice = slice(None)) -> Tensor:
    """Return the sum and the count of each of ``task.metrics`` as [..., 2 * metrics, groups of batches].

    The entries of other workers' groups are zero. ``share`` selects the groups of one pipeline stage.
    """
    groups = ([task.validation] if task.pools_validation else [[batch] for batch in task.validation])[share]
    scores: dict[int, Scores] = {}

    def read(name: str, part: int, params: Values, buffers: Values, group: int) -> Tensor:
        if group not in scores:
            scores[group] = task.score(params, buffers, groups[group])
        return torch.tensor(scores[group].get(name, (0, 0))[part], dtype=torch.float64)

    readers = [partial(read, name, part) for name in task.metrics for part in range(2)]
    return torch.stack([ops.evaluate(reader, params, buffers, range(len(groups))) for reader in readers], -2)


def evaluate_by_layer(ops: WorkerOps, task: Task, layers: Sequence[Layer], params: Values, max_bytes: float) -> Tensor:
    """Return ``ops.evaluate`` of the validation batches, passing several through each layer before the next.

    A streamed layer is then gathered once per group of batches, whose hidden states take about ``max_bytes``.
    """
    indices = range(len(task.validation))
    is_own = ops.evaluate(lambda *_: torch.ones(()), params, {}, indices).tolist()
    pending = deque(compress(indices, is_own))
    losses: dict[int, Tensor] = {}
    with torch.no_grad():
        while pending:
            group: dict[int, Tensor] = {}
            size = 0
            while pending and size < max_bytes:
                index = pending.popleft()
                group[index] = layers[0].forward(params, None, task.validation[index])
                size += group[index].nbytes
            for layer, index in product(layers[1:], group):
                group[index] = layer.forward(params, group[index], task.validation[index])
            losses |= group
    return ops.evaluate(lambda params, buffers, index: losses[index], params, {}, indices)


def total_scores(task: Task, scores: Tensor) -> Tensor:
    """Sum the workers' combined :func:`score_batches` over the groups, to [..., 2 * metrics]."""
    if scores.ndim == 1:  # a checkpoint from before metrics replays only the losses
        return scores.new_tensor([float(scores.sum()), len(scores), *[0, 0] * (len(task.metrics) - 1)])
    return torch.stack([row.sum(-1) for row in scores.unbind(-2)], -1)


def report_scores(task: Task, totals: Tensor) -> Report:
    """Return the columns ``val_<metric>`` for the :func:`total_scores` of all validation batches."""
    if totals.ndim == 0:  # such a checkpoint's sum over pipeline stages
        totals = total_scores(task, (totals / len(task.validation)).reshape(1))
    return {f"val_{name}": totals[..., 2 * i] / totals[..., 2 * i + 1] for i, name in enumerate(task.metrics)}


def average_reports(reports: Sequence[Report], suffix: str = "") -> Report:
    """Return the mean of several models' validation columns, with ``suffix`` after each name."""
    return {f"{name}{suffix}": torch.stack([report[name] for report in reports]).mean(0) for name in reports[0]}
