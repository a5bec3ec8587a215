"""Validation metrics of a module: a classifier's accuracy, and the values of a user's function."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils._pytree import tree_map

from simdist._src.base.errors import InputError
from simdist._src.models.callables import call_user_function
from simdist._src.models.data.padding import IGNORED_LABEL
from simdist._src.models.rng import seed_global_rngs
from simdist._src.models.workload import Scores
from simdist._src.worker.program.objective import is_unlabeled


class Prediction(NamedTuple):
    """One validation batch's loss, output (the ``logits``, if it has them), target and number of labels."""

    loss: Tensor
    output: Any
    target: Any
    labels: int = 1


def select_logits(output: Any) -> Any:
    """Return the ``logits`` of an output, the other element of a pair with a scalar loss, or else the whole output."""
    if isinstance(output, tuple) and len(output) == 2:
        others = [x for x in output if not (isinstance(x, Tensor) and x.ndim == 0)]
        if len(others) == 1:
            return others[0]
    return output.get("logits", output) if isinstance(output, Mapping) else getattr(output, "logits", output)


class ValidationMetrics:
    """The metrics of one module.

    Args:
        function: Import path of the user's function of (outputs, targets), if any.
        loss: The user's loss function, or None if the module returns its loss.
    """

    def __init__(self, function: str | None, loss: Callable[..., Any] | None) -> None:
        self._function, self._loss, self._classifies = function, loss, False
        #: The output above which a binary classifier predicts 1.
        self._threshold: float | None = None
        if loss is F.binary_cross_entropy_with_logits or isinstance(loss, nn.BCEWithLogitsLoss):
            self._threshold = 0.0
        elif loss is F.binary_cross_entropy or isinstance(loss, nn.BCELoss):
            self._threshold = 0.5

    def detect(self, predictions: Iterable[Prediction]) -> tuple[str, ...]:
        """Find out from the initial model's predictions which metrics apply, and return their names.

        Raises:
            InputError: If no batch has labels, or the user's function fails.
        """
        labeled = (batch for batch in predictions if not is_unlabeled(batch.loss))
        if (first := next(labeled, None)) is None:
            raise InputError(
                "workload.validation_batches: got validation batches without any label; expected more batches, or "
                "validation examples whose targets are not all ignored"
            )
        self._classifies = self._is_classifier(first)
        return tuple(self.score([first, *labeled] if self._function else [first]))

    def score(self, predictions: Iterable[Prediction]) -> Scores:
        """Return the sum and the count of each metric. Losses are weighted by their numbers of labels."""
        labeled = [batch for batch in predictions if not is_unlabeled(batch.loss)]
        total = sum(float(batch.loss) * batch.labels for batch in labeled)
        scores: Scores = {"loss": (total, sum(batch.labels for batch in labeled))}
        if self._classifies:
            hits = [x for batch in labeled if (x := self._find_hits(batch)) is not None]
            scores["accuracy"] = sum(int(x.sum()) for x in hits), sum(x.numel() for x in hits)
        # A diverged run must end as one, and metrics of libraries raise on NaN.
        if self._function is not None and all(batch.loss.isfinite() for batch in labeled):
            scores |= {name: (value, 1) for name, value in _call_function(self._function, labeled).items()}
        return scores

    def _find_hits(self, prediction: Prediction) -> Tensor | None:
        """Return whether each labeled example is classified correctly, or None unless examples have one class each."""
        _, output, target, _ = prediction
        if not (isinstance(output, Tensor) and isinstance(target, Tensor) and output.ndim):
            return None
        if self._threshold is not None:
            return (output > self._threshold) == (target > 0.5) if output.numel() == len(output) else None
        if (classes := _read_classes(output, target)) is None:
            return None
        counted = (classes >= 0) & (classes < output.shape[1])
        return (output.argmax(1) == classes)[counted & (classes != getattr(self._loss, "ignore_index", IGNORED_LABEL))]

    def _is_classifier(self, prediction: Prediction) -> bool:
        if (hits := self._find_hits(prediction)) is None or not hits.numel():
            return False
        classes = _read_classes(prediction.output, prediction.target)
        if self._loss is not None and classes is not None:
            # Embeddings under a contrastive loss have the same shapes, but their label does not select a column.
            # The loss may also raise anything, because it expects more of the output than its logits.
            with suppress(Exception), torch.enable_grad(), seed_global_rngs("metrics"):
                even = torch.full_like(prediction.output, 0.5).requires_grad_()
                (slopes,) = torch.autograd.grad(self._loss(even, prediction.target), even)
                used = slopes.any(1)
                return bool(used.any() and (slopes.argmin(1) == classes)[used].all())
        return True


def _read_classes(output: Tensor, target: Tensor) -> Tensor | None:
    """Return the classes [examples] for scores [examples, classes], from indices or one-hot rows; otherwise None."""
    if output.ndim != 2 or output.shape[1] < 2:
        return None
    if target.shape == output.shape and ((target == 0) | (target == 1)).all() and (target.sum(1) == 1).all():
        return target.long().argmax(1)
    return target.flatten() if target.numel() == len(output) and not target.is_floating_point() else None


def _call_function(path: str, predictions: Sequence[Prediction]) -> dict[str, float]:
    """Call the user's function once on all examples, because metrics such as F1 are not means over batches."""
    outputs = tree_map(lambda *parts: _concatenate(parts, 0), *(batch.output for batch in predictions))
    targets = tree_map(lambda *parts: _concatenate(parts, IGNORED_LABEL), *(batch.target for batch in predictions))
    with seed_global_rngs("metrics"):
        result = call_user_function(path, "workload.metrics", outputs, targets)
    named = result if isinstance(result, Mapping) else {re.split("[:.]", path)[-1]: result}
    with suppress(TypeError, ValueError, RuntimeError):
        values = {str(name).removeprefix("val_"): float(value) for name, value in named.items()}
        if "loss" not in values:
            return values
    raise InputError(
        f"workload.metrics: got {result!r:.200} from {path!r}; expected a number, or a dict of numbers under names "
        "other than 'loss'"
    )


def _concatenate(parts: Sequence[Any], padding: int) -> Any:
    """Concatenate tensors along dimension 0 on the CPU, after padding their other dimensions at the end."""
    if not isinstance(parts[0], Tensor):
        return None if parts[0] is None else list(parts)
    tensors = [torch.atleast_1d(x.cpu().float() if x.dtype == torch.bfloat16 else x.cpu()) for x in parts]
    for dim in range(1, tensors[0].ndim):
        size, later = max(x.shape[dim] for x in tensors), (0, 0) * (tensors[0].ndim - 1 - dim)
        tensors = [
            x if x.shape[dim] == size else F.pad(x, (*later, 0, size - x.shape[dim]), value=padding) for x in tensors
        ]
    return torch.cat(tensors)
