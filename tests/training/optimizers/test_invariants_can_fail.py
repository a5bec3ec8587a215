"""Each optimizer invariant passes for a correct optimizer and fails for one with the matching fault."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor

from simdist._src.base.errors import ProgramError
from simdist._src.training.optimizers import MeshShape
from simdist._src.training.optimizers.base import Rule, Stack
from simdist.program import Worker
from tests.training.optimizers import byte_forms as forms
from tests.training.optimizers import test_invariants as workers
from tests.training.optimizers import test_invariants_inputs as inputs
from tests.training.optimizers.catalogue import Case, Limit
from tests.training.optimizers.harness import Cohort, Coroutines


class State(NamedTuple):
    momentum: Any


class Sound(Rule):
    """Momentum."""

    name: str = "sound"
    lr: float = 0.1

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> State:
        return State(torch.zeros_like(x))

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, State]:
        await worker.compute(stack.local_numel, "sound")
        momentum = 0.5 * state.momentum + grad
        return self.decayed(stack, x, lr) - lr * await self.direction(momentum, worker), State(momentum)

    async def direction(self, momentum: Tensor, worker: Worker) -> Tensor:
        return momentum


class NormOfTheShard(Sound):
    async def direction(self, momentum: Tensor, worker: Worker) -> Tensor:
        return momentum / (1 + momentum.square().sum(dim=(-2, -1), keepdim=True))


class NormOfTheStack(Sound):
    async def direction(self, momentum: Tensor, worker: Worker) -> Tensor:
        total = momentum.square().sum(dim=(-3, -2, -1), keepdim=True)
        return momentum / (1 + await worker.mesh.shards.sum(total))


class NormThatMayBeZero(Sound):
    async def direction(self, momentum: Tensor, worker: Worker) -> Tensor:
        return momentum / (await worker.mesh.shards.sum(momentum.square().sum(dim=(-2, -1), keepdim=True))).sqrt()


class OtherOnEachReplica(Sound):
    async def direction(self, momentum: Tensor, worker: Worker) -> Tensor:
        return momentum + 1e-13 * worker.ops.each(lambda w: torch.full((1, 1, 1), float(w), dtype=momentum.dtype))


class SumForMean(Sound):
    def syncs_replicas(self, shape: tuple[int, ...], mesh: MeshShape) -> bool:
        return True

    async def direction(self, momentum: Tensor, worker: Worker) -> Tensor:
        return await worker.mesh.replicas.sum(momentum)


class SendsMore(Sound):
    async def direction(self, momentum: Tensor, worker: Worker) -> Tensor:
        await worker.mesh.shards.sum(momentum[..., :1, :1])
        return momentum


class WorksMoreWhenAlone(Sound):
    async def direction(self, momentum: Tensor, worker: Worker) -> Tensor:
        await worker.compute(0.0 if worker.index is None else 1.0)
        return momentum


class WorksMoreWhenMeasured(Sound):
    async def direction(self, momentum: Tensor, worker: Worker) -> Tensor:
        await worker.compute(1.0 if worker.measures else 0.0)
        return momentum


class MovesEverything(Sound):
    async def direction(self, momentum: Tensor, worker: Worker) -> Tensor:
        return momentum + 1e-12


class MovesByItself(Sound):
    async def update(self, stack: Stack, x: Tensor, *rest: Any) -> tuple[Tensor, State]:
        new, state = await super().update(stack, x, *rest)
        return new * (1 - 1e-12), state


class Remembers(Sound):
    async def update(self, stack: Stack, x: Tensor, *rest: Any) -> tuple[Tensor, State]:
        REMEMBERED.append(1)
        new, state = await super().update(stack, x, *rest)
        return new * (1 + 1e-12 * len(REMEMBERED)), state


class StartsEmpty(Sound):
    def init(self, stack: Stack, x: Tensor, worker: Worker) -> State:
        return State(None)

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, State]:
        momentum = torch.zeros_like(x) if state.momentum is None else state.momentum
        return await super().update(stack, x, grad, State(momentum), lr, worker)


class KeepsTheFirstMomentum(Sound):
    """Looks at which object it was given, which no file can hold."""

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, State]:
        known = any(state.momentum is one for one in REMEMBERED)
        new, after = await super().update(stack, x, grad, state, lr * (1.0 if known else 0.5), worker)
        REMEMBERED.append(after.momentum)
        return new, after


class InPlace(Sound):
    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, State]:
        state.momentum.mul_(0.5).add_(grad)
        return x - lr * state.momentum, state


REMEMBERED: list[Any] = []

Law = Callable[..., None]
INLINE, STACKED = Coroutines(), Cohort()
HSDP = MeshShape(2, 2)
FAULTS: list[tuple[type[Rule], Law, dict[str, Any]]] = [
    (
        NormOfTheShard,
        workers.test_many_workers_match_one_worker_on_the_mean_gradient,
        {"driver": STACKED, "mesh": MeshShape(1, 4)},
    ),
    (
        SumForMean,
        workers.test_many_workers_match_one_worker_on_the_mean_gradient,
        {"driver": INLINE, "mesh": MeshShape(4, 1)},
    ),
    (OtherOnEachReplica, workers.test_replicas_are_bitwise_equal, {"driver": INLINE, "mesh": HSDP}),
    (OtherOnEachReplica, workers.test_replicas_are_bitwise_equal, {"driver": STACKED, "mesh": HSDP}),
    (SumForMean, workers.test_identical_workers_match_a_single_worker, {"driver": STACKED, "mesh": HSDP}),
    (SendsMore, workers.test_bytes_match_the_closed_form, {"driver": INLINE, "mesh": HSDP}),
    (WorksMoreWhenAlone, workers.test_drivers_agree_on_transfers_and_flops, {}),
    (MovesEverything, workers.test_dummies_and_padding_rows_stay_zero, {"driver": INLINE, "mesh": MeshShape(1, 4)}),
    (MovesEverything, workers.test_dummies_and_padding_rows_stay_zero, {"driver": STACKED, "mesh": MeshShape(1, 4)}),
    (Remembers, workers.test_training_is_bitwise_deterministic, {"driver": INLINE, "mesh": HSDP}),
    (
        WorksMoreWhenMeasured,
        workers.test_diagnostics_do_not_change_results_or_traffic,
        {"driver": STACKED, "mesh": HSDP},
    ),
    (MovesEverything, inputs.test_zero_gradients_apply_only_weight_decay, {"driver": STACKED, "mesh": HSDP}),
    (MovesByItself, inputs.test_zero_learning_rate_leaves_parameters_unchanged, {"driver": STACKED, "mesh": HSDP}),
    (KeepsTheFirstMomentum, inputs.test_a_run_can_be_saved_and_resumed, {"driver": STACKED, "mesh": HSDP}),
    (StartsEmpty, inputs.test_a_run_can_be_saved_and_resumed, {"driver": STACKED, "mesh": HSDP}),
    (InPlace, inputs.test_inputs_and_state_are_not_modified_in_place, {"driver": INLINE, "mesh": HSDP}),
    (
        NormThatMayBeZero,
        inputs.test_degenerate_gradients_give_finite_parameters,
        {"driver": STACKED, "mesh": HSDP, "dtype": torch.float64},
    ),
    (
        NormThatMayBeZero,
        inputs.test_single_row_and_column_matrices_get_finite_updates,
        {"driver": STACKED, "mesh": HSDP},
    ),
    (NormOfTheStack, inputs.test_update_is_independent_of_other_matrices_in_the_stack, {}),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("faulty", "law", "where"), FAULTS, ids=[f"{rule.__name__}-{law.__name__[5:]}" for rule, law, _ in FAULTS]
)
def test_each_invariant_fails_for_a_faulty_optimizer(faulty: type[Rule], law: Law, where: dict[str, Any]) -> None:
    REMEMBERED.clear()
    law(case=Case("sound", Sound(lr=0.1), forms.nothing), **where)
    with pytest.raises((AssertionError, ProgramError)):
        law(case=Case("faulty", faulty(lr=0.1), forms.nothing), **where)


def test_scale_invariance_is_checked_both_ways() -> None:
    inputs.test_scale_invariance_is_as_declared(Case("sound", Sound(lr=0.1), forms.nothing))
    with pytest.raises(AssertionError, match="steps changed by"):
        inputs.test_scale_invariance_is_as_declared(Case("sound", Sound(lr=0.1), forms.nothing, scale_invariant=True))
    with pytest.raises(AssertionError, match="steps changed by 0"):
        inputs.test_scale_invariance_is_as_declared(Case("still", Still(lr=0.1), forms.nothing))


class Still(Sound):
    async def direction(self, momentum: Tensor, worker: Worker) -> Tensor:
        return torch.ones_like(momentum)


def test_false_limiting_case_is_detected() -> None:
    where = {"driver": STACKED, "mesh": HSDP}
    workers.test_limiting_cases_match_the_equivalent_optimizer(
        limit=Limit(Sound(lr=0.1), Sound(lr=0.1, weight_decay=1e-12)), **where
    )
    with pytest.raises(AssertionError):
        workers.test_limiting_cases_match_the_equivalent_optimizer(
            limit=Limit(Sound(lr=0.1), Sound(lr=0.1, weight_decay=1e-3)), **where
        )


def test_missing_tolerance_needs_mesh_dependence() -> None:
    with pytest.raises(AssertionError, match="say why"):
        Case("silent", Sound(lr=0.1), forms.nothing, sharded=None)
    honest = Case("outspoken", Sound(lr=0.1), forms.nothing, sharded=None, why="every shard is normalised by itself")
    with pytest.raises(AssertionError, match="sharded"):
        workers.test_cases_without_a_tolerance_depend_on_the_mesh(honest)
    workers.test_cases_without_a_tolerance_depend_on_the_mesh(replace(honest, rule=NormOfTheShard(lr=0.1)))
