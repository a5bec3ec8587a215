"""Hooks through which a method changes the gradient of a training step.

A :data:`GradientHook` corrects the gradient after clipping, as a proximal term or a control variate does. A
:class:`GradientTransform` changes it before clipping: within the passes, as privacy does, or by further ones (SAM).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import ClassVar, TypeAlias

import torch
from torch import Tensor

from simdist._src.training.parallelism.layout import Layout, Values
from simdist._src.worker.program import Worker
from simdist._src.worker.program.objective import Objective

#: Maps a worker's reduced and clipped gradient shards, by parameter name, to those that the optimizer receives.
GradientHook: TypeAlias = Callable[[Values], Awaitable[Values]]
#: Maps shards of the trained parameters to the reduced gradient shards of the step's batch at those parameters.
GradientFn: TypeAlias = Callable[[Values], Awaitable[Values]]

#: Added to a norm before dividing by it.
NORM_EPS = 1e-12


class GradientTransform:
    """Base class for the entries of ``Job.transforms``. By default, each hook does nothing."""

    #: Backward passes that it adds to each micro-batch.
    extra_backward_passes: ClassVar[int] = 0

    def adapt(self, objective: Objective, step: int, micros: Sequence[int], data_shard: int | None) -> Objective:
        """Return what to differentiate instead of ``objective``, which :meth:`Job.objective` built from the rest."""
        return objective

    async def simulate(self, worker: Worker, layout: Layout) -> None:
        """Simulate the time that it adds to one gradient, apart from backward passes."""

    def allow_further_passes(self) -> None:
        """Raise ProgramError if a :class:`GradientRule` must not differentiate the batch again."""


class GradientRule(GradientTransform, ABC):
    """Base class for rules that derive a step's gradient from further passes, which include the earlier rules."""

    @abstractmethod
    async def apply(
        self, worker: Worker, layout: Layout, params: Values, grads: Values, evaluate: GradientFn
    ) -> Values:
        """Return the gradient shards to clip and pass to the optimizer.

        Args:
            params: This worker's shards of the trained parameters, by name.
            grads: The reduced gradient shards at ``params``.
            evaluate: Runs forward, backward and the gradient reduction again, with the same examples and random
                numbers. Its time and bytes count; its loss and its changes to model buffers are discarded.
        """


@dataclass(frozen=True)
class SharpnessAware(GradientRule):
    """SAM (Foret et al., arXiv 2010.01412): the gradient at ``w + radius * g / ||g||``, for the gradient g at w.

    Attributes:
        radius: The length of the ascent step (rho).
        weight: The result is ``(1 - weight) * g + weight * g'`` for the second gradient g'.
    """

    radius: float
    weight: float = 1.0

    async def apply(
        self, worker: Worker, layout: Layout, params: Values, grads: Values, evaluate: GradientFn
    ) -> Values:
        if not (self.radius and self.weight):
            return grads
        factor = self.radius / (await compute_norm(worker, layout, grads) + NORM_EPS)
        ascent = scale_values(layout, grads, factor)
        await charge_elementwise(worker, layout, grads, "ascent step")
        second = await evaluate({name: x + ascent[name] for name, x in params.items()})
        return (
            second
            if self.weight == 1
            else {name: torch.lerp(grads[name], x, self.weight) for name, x in second.items()}
        )


async def apply_rules(
    rules: Sequence[GradientRule],
    worker: Worker,
    layout: Layout,
    evaluate: GradientFn,
    params: Values,
    grads: Values | None = None,
) -> Values:
    """Return the gradient at ``params`` after all ``rules``. ``grads`` is ``evaluate(params)``, if that is known."""
    grads = await evaluate(params) if grads is None else grads
    for index, rule in enumerate(rules):
        earlier = partial(apply_rules, rules[:index], worker, layout, evaluate)
        grads = dict(await rule.apply(worker, layout, params, grads, earlier))
    return grads


async def compute_norm(worker: Worker, layout: Layout, values: Values) -> Tensor:
    """Return the Euclidean norm ``[...]`` of tensors that are sharded like the trained parameters.

    The shards, and then the pipeline stages, all-reduce one number.
    """
    squares = [values[p.name].square().sum(dim=tuple(range(-len(p.shape), 0))) for p in layout.moving]
    local = torch.stack(torch.broadcast_tensors(*squares), -1).sum(-1, keepdim=True)
    mesh = worker.labelled("optimizer", "norm", "statistics").mesh
    total: Tensor = await mesh.stages.sum(await mesh.shards.sum(local))
    return total.squeeze(-1).sqrt()


def scale_values(layout: Layout, values: Values, factor: Tensor) -> Values:
    """Multiply shards of the trained parameters by a ``factor`` of the shape that :func:`compute_norm` returns."""
    return {p.name: values[p.name] * factor.reshape((*factor.shape, *(1,) * len(p.shape))) for p in layout.moving}


async def charge_elementwise(worker: Worker, layout: Layout, values: Values, what: str, operands: int = 2) -> None:
    """Simulate the time of an elementwise operation that reads ``operands`` tensors like ``values`` and writes one."""
    size = sum(worker.ops.own_bytes(x) for x in values.values())
    flops = operands * sum(piece.size for piece in layout.moving)
    await worker.labelled("optimizer").compute(
        flops, what, memory_bytes=(operands + 1) * size, work="elementwise", kernels=1
    )
