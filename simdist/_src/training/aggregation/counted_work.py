"""The simulated time of an aggregation's operators, other than those of the codecs of its messages."""

from __future__ import annotations

from collections.abc import Coroutine, Mapping, Sequence
from dataclasses import replace
from typing import Any

from simdist._src.base.settings import declares
from simdist._src.training.aggregation.aggregation import Aggregation, AggregationResult, ReductionContexts, Tensors
from simdist._src.training.aggregation.context import ReductionContext
from simdist._src.worker.codecs.config import has_user_code
from simdist._src.worker.counting.methods import Count, charge_work, count_call
from simdist._src.worker.counting.stand_ins import StandIns, describe_worker, make_first_axis, make_first_worker
from simdist._src.worker.counting.work import Work, merge_work
from simdist._src.worker.program.requests import Compute

#: Any learning rate gives the same operators.
_COUNTED_LR = 1e-3


def combine_timed(
    method: Aggregation, gradients: Tensors, states: Mapping[str, Any], links: ReductionContexts
) -> Coroutine[Any, Any, AggregationResult]:
    """Return :meth:`Aggregation.combine`, which then also spends the time of each gradient's operators."""
    groups = [list(gradients)] if method.whole else [[name] for name in gradients]
    counts = [
        _count(method, [links[name] for name in names], [(gradients[name], states[name]) for name in names])
        for names in groups
    ]

    def request(index: int, work: Work) -> Compute:
        label = links[groups[index][0]].worker.mesh.workers.label
        numbers = sum(links[name].numel for name in groups[index])
        return Compute(work.flops, work.memory_bytes, method.name, label, work.kind, work.format, work.kernels, numbers)

    call = method.combine(gradients, states, links)
    return charge_work(call, method.name, counts, request, is_elementwise_first=not method.whole)


def _count(method: Aggregation, links: Sequence[ReductionContext], values: Sequence[Any]) -> Count:
    first = links[0]

    def combine(own: Any) -> Coroutine[Any, Any, Any]:
        step, rows = own
        gradients, states, contexts = {}, {}, {}
        for link, pair, real in zip(links, *rows, strict=True):
            gradients[link.name], states[link.name] = pair
            axis, worker = make_first_axis(link.axis), make_first_worker(link.worker)
            contexts[link.name] = replace(link, axis=axis, worker=worker, step=step, lr=_COUNTED_LR, real=real)
        return method.combine(gradients, states, contexts)

    def finish(count: Count) -> Count:
        merged = (
            merge_work(part._replace(matrices=0, is_batched=True) for part in parts) for parts in count.matrix_work
        )
        return count._replace(matrix_work=tuple(merged)).add_declared()

    is_named = not declares(method, "ignores_parameter_names")
    key = tuple(
        (is_named and link.name, link.shape, link.full_shape, link._dim, link.placement, link.role, link._row_share)
        for link in links
    )
    stand_ins = StandIns((values, [link.real for link in links]), first.worker, step=first.step)
    return count_call(
        method,
        (key, first.scatter, first.axis.size, describe_worker(first.worker)),
        stand_ins,
        combine,
        has_user_code,
        finish,
    )
