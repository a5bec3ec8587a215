"""Robust aggregation of vectors that one worker already holds, such as the updates at a federated server."""

from __future__ import annotations

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.extras.catalog.aggregation.nearest_neighbor_mixing import GatheredAggregator
from simdist._src.training.aggregation.aggregation import Aggregation
from simdist._src.training.aggregation.gathered_gradients import Members
from simdist._src.worker.program import Worker


def aggregate_vectors(rule: Aggregation, vectors: Tensor, last: Tensor | None = None) -> Tensor:
    """Combine the rows of ``vectors``, ``[n, d]``, into one vector ``[d]`` with a robust aggregator.

    >>> from simdist.aggregation import Median
    >>> aggregate_vectors(Median(), torch.tensor([[1.0, 5.0], [2.0, 4.0], [90.0, -90.0]]))
    tensor([2., 4.])

    Args:
        last: The previous result, from which centered clipping starts. None is zero.

    Raises:
        InputError: As :func:`check_vector_rule` does.
    """
    # Without a worker there are no requests, so the coroutine runs to its end at once.
    try:
        aggregate_on_worker(None, rule, vectors, last).send(None)
    except StopIteration as stop:
        result: Tensor = stop.value
        return result
    raise InputError(f"got {rule.name!r}, which needs a worker; expected a call of aggregate_on_worker")


async def aggregate_on_worker(
    worker: Worker | None, rule: Aggregation, vectors: Tensor, last: Tensor | None = None
) -> Tensor:
    """Like :func:`aggregate_vectors`, but charge the computation to ``worker`` and sum distances over its shards."""
    check_vector_rule(rule, vectors.shape[-2])
    assert isinstance(rule, GatheredAggregator)
    if vectors.shape[-2] == 1:
        return vectors.squeeze(-2)
    if worker is not None:
        worker = worker.labelled(worker.mesh.workers.label.purpose, "distances", "statistics")
    start = torch.zeros_like(vectors.select(-2, 0)) if last is None else last
    members = Members({"vectors": vectors}, worker, vectors.shape[-1], rule.name)
    return (await rule.chosen(members, {"vectors": start}))["vectors"]


def check_vector_rule(rule: Aggregation, count: int) -> None:
    """Raise InputError unless ``rule`` is a robust aggregator without momentum whose settings fit ``count`` vectors."""
    if not isinstance(rule, GatheredAggregator):
        raise InputError(f"name: got {rule.name!r}; expected a robust aggregator, such as median")
    if rule.beta:
        raise InputError(f"beta: got {rule.beta}; expected 0, because only the senders can keep momentum")
    rule.check_members(count)
