"""Trial updates of a small stack on a small mesh, which show how a user's optimizer behaves."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._python_dispatch import _disable_current_modes
from torch.utils._pytree import tree_flatten, tree_unflatten

from simdist._src.training.optimizers.base import Rule, Stack
from simdist._src.training.optimizers.step_counters import select_update
from simdist._src.worker.codecs.config import has_user_code
from simdist._src.worker.counting.stand_ins import ModelFreeOps
from simdist._src.worker.program import Axis, Mesh, MeshShape, Worker
from simdist._src.worker.program.isolation import IsolationError, call_isolated
from simdist._src.worker.program.random import normal
from simdist._src.worker.program.requests import (
    AllGather,
    AllToAll,
    Broadcast,
    Collective,
    Compute,
    Offer,
    ReduceScatter,
)

#: Enough for a warm-up and a period after :func:`_shrink_settings`.
_STEPS = 10
#: The last steps of a trial surround this one. Common periods divide it, and float32 holds it exactly.
_LATE_STEP = 2**7 * 3**2 * 5**3 * 7
_LATE_STEPS = 4
#: The scale of the gradient in each step, so that a threshold on its norm is crossed in both directions.
_SCALES = (1e-6, 1e-4, 1e-2, 1.0, 1e2, 1.0)
#: The difference between two updates that counts as rounding, relative to their size.
_TOLERANCE = 1e-4


class TrialResult(NamedTuple):
    """What the workers of a trial did.

    Attributes:
        updates: the change of the first replica's parameters in each step, ``[entries, steps, *shape]``.
        requests: the first worker's requests: a collective's axis and bytes, or a computation's name and size.
    """

    updates: Tensor
    requests: list[tuple[str, float]]


class Trial(NamedTuple):
    """An optimizer with a small stack of random parameters and gradients, which depend only on the entries' names.

    Attributes:
        steps: number of consecutive steps, which are followed by a few with advanced step counters.
        alter: changes the named entry's initial parameters or one of its gradients, ``[replicas, *shape]``.
    """

    rule: Rule
    stack: Stack
    dtype: torch.dtype = torch.float64
    steps: int = _STEPS
    alter: Callable[[str, Tensor], Tensor] = lambda name, x: x

    def rebuild(self, names: Sequence[str], shape: tuple[int, ...], mesh: MeshShape) -> Trial:
        """Return this trial with another stack."""
        multiple = self.rule.multiple(mesh)
        count = -(-len(names) // multiple) * multiple
        stack = Stack.of(names, shape, -(-shape[0] // mesh.shards), count, mesh, self.stack.decay)
        return self._replace(stack=replace(stack, skips=self.stack.skips, inputs_first=self.stack.inputs_first))

    def run(self) -> TrialResult:
        """Run all workers of the stack's mesh in this process."""
        mesh = self.stack.mesh
        with ExitStack() as context:
            workers = (_make_worker(mesh, index) for index in range(mesh.workers))
            programs = [context.enter_context(closing(self._train(worker))) for worker in workers]
            updates, requests = _run_in_lockstep(programs, mesh)
        return TrialResult(torch.cat(updates[: mesh.shards], 2)[:, :, : self.stack.shape[0]], requests)

    async def _train(self, worker: Worker) -> Tensor:
        rule = self.rule
        stack = self.stack
        x = self._draw(worker, "x", 0).mean(0)
        state = rule.init(stack, x.clone(), worker)
        updates = []
        for step in range(self.steps + _LATE_STEPS):
            grads = _SCALES[step % len(_SCALES)] * self._draw(worker, "grad", step)
            is_own = rule.syncs_replicas(stack.shape, stack.mesh)
            grad = grads[worker.mesh.replicas.index] if is_own else grads.mean(0)
            before = [leaf.clone() if isinstance(leaf, Tensor) else leaf for leaf in tree_flatten(state)[0]]
            new, state = await select_update(rule, stack)(stack, x.clone(), grad, state, rule.lr, worker)
            updates.append((new - x)[: len(stack.names)])
            x = new
            if step + 1 == self.steps:
                state = _advance_counters(before, state, _LATE_STEP - self.steps - _LATE_STEPS // 2)
        return torch.stack(updates, 1)

    def _draw(self, worker: Worker, purpose: str, step: int) -> Tensor:
        """Return this worker's rows of a random stack for each replica, with zero padding."""
        stack = self.stack
        shape = (stack.mesh.replicas, *stack.shape)
        entries = [self.alter(name, normal(shape, 0, f"{purpose}/{name}", step=step)) for name in stack.names]
        whole = torch.zeros(shape[0], stack.count, stack.mesh.shards * stack.rows, *shape[2:], dtype=self.dtype)
        whole[:, : len(entries), : shape[1]] = torch.stack(entries, 1)
        local: Tensor = worker.mesh.shards.share(whole, -len(stack.shape))
        return local.contiguous()


@contextmanager
def isolate_trials() -> Iterator[None]:
    """Hide the enclosed work from a plan's or a launched script's modes, the global generator and the warnings."""
    with (
        torch._C.DisableTorchFunction(),
        _disable_current_modes(),
        torch.random.fork_rng([]),
        warnings.catch_warnings(),
    ):
        warnings.simplefilter("ignore")
        yield


@isolate_trials()
def run_first_possible(rule: Rule, stack: Stack, test: Callable[[Trial], bool]) -> bool | None:
    """Return ``test`` of the smallest trial like ``stack`` that the optimizer can run, or None if it can run none.

    User code runs in a fork, so that any state that it keeps stays as it is.
    """
    run = partial(_run_first_possible, rule, stack, test)
    with suppress(IsolationError):
        return call_isolated(run) if has_user_code([rule, rule.unwrap()]) else run()
    return None


def _run_first_possible(rule: Rule, stack: Stack, test: Callable[[Trial], bool]) -> bool | None:
    for trial in _propose_trials(rule, stack):
        try:
            trial.rule.check(trial.stack.shape, trial.stack.title, trial.stack.mesh)
            syncs = trial.rule.syncs_replicas(trial.stack.shape, trial.stack.mesh)
            if syncs or not rule.syncs_replicas(stack.shape, stack.mesh):
                return test(trial)
        except Exception:  # User code can raise anything. If training does too, it reports the error.
            continue
    return None


def are_same_updates(a: Tensor, b: Tensor) -> bool:
    """Return whether two :attr:`TrialResult.updates` differ only by rounding, for each entry and step."""
    a = a.flatten(2)
    b = b.flatten(2)
    size = a.nan_to_num(0, 0, 0).abs().amax(-1, keepdim=True)
    return bool((((a - b).abs() <= _TOLERANCE * size) | ~(a.isfinite() | b.isfinite())).all())


def _propose_trials(rule: Rule, stack: Stack) -> Iterator[Trial]:
    mesh = MeshShape(min(stack.mesh.replicas, 2), min(stack.mesh.shards, 2))
    # The prefix keeps these entries out of anything that the optimizer caches by name.
    names = [f"trial.{name}" for name in stack.names]
    sides = sorted(set(stack.shape))
    for candidate, unit in ((_shrink_settings(rule), 24), (rule, 128)):
        shape = tuple(min(side, unit * (1 + sides.index(side))) for side in stack.shape)
        for dtype in (torch.float64, torch.float32):
            yield Trial(candidate, stack, dtype).rebuild(names, shape, mesh)


def _shrink_settings(rule: Rule) -> Rule:
    """Return the optimizer with small integer settings in the same order, so that ranks, warm-ups and periods fit."""
    large = {key: value for key, value in rule if isinstance(value, int) and value > 2}
    order = sorted(set(large.values()))
    return rule.model_copy(update={key: 3 + order.index(value) for key, value in large.items()})


def _advance_counters(before: list[Any], state: Any, steps: int) -> Any:
    """Add ``steps`` to each value of ``state`` that grew by one since the leaves ``before``."""
    leaves, structure = tree_flatten(state)
    if len(leaves) != len(before):
        return state

    def is_counter(old: Any, new: Any) -> bool:
        if isinstance(old, Tensor) and isinstance(new, Tensor):
            return new.dtype != torch.bool and old.shape == new.shape and bool((new.double() - old.double() == 1).all())
        return isinstance(old, int | float) and isinstance(new, int | float) and new - old == 1

    pairs = zip(before, leaves, strict=True)
    return tree_unflatten([new + steps if is_counter(old, new) else new for old, new in pairs], structure)


def _make_worker(mesh: MeshShape, index: int) -> Worker:
    axes = (
        Axis.from_rank(name, mesh.size(name), mesh.place(name, index)) for name in ("replicas", "shards", "workers")
    )
    return Worker(index, mesh.workers, Mesh(*axes), 0, ModelFreeOps(index)).labelled("optimizer")


def _run_in_lockstep(
    programs: Sequence[Coroutine[Any, Any, Tensor]], mesh: MeshShape
) -> tuple[list[Tensor], list[Any]]:
    """Return the result of each worker's program, and the first worker's requests without their values."""
    answers: list[Any] = [None] * len(programs)
    results: list[Tensor] = []
    requests: list[Any] = []
    while True:
        waves = []
        for program, answer in zip(programs, answers, strict=True):
            try:
                waves.append(program.send(answer))
            except StopIteration as stop:
                results.append(stop.value)
        if not waves:
            return results, requests
        if isinstance(waves[0], Offer):
            answers = [None] * len(programs)
            continue
        issued = list(zip(*waves, strict=True))
        requests += [_measure(of_all[0]) for of_all in issued]
        answers = [tuple(_answer(of_all, index, mesh) for of_all in issued) for index in range(len(programs))]


def _measure(request: Compute | Collective) -> tuple[str, float]:
    if isinstance(request, Compute):
        return request.what, request.flops + request.memory_bytes
    return request.axis.name, request.tensor.nbytes


def _answer(of_all: Sequence[Any], index: int, mesh: MeshShape) -> Tensor | None:
    """Return the result of worker ``index``, given the request of every worker."""
    request = of_all[index]
    if isinstance(request, Compute):
        return None
    axis = request.axis
    parts: list[Tensor] = [of_all[other].tensor for other in mesh.group(axis.name, index)]
    parts = parts[: request.label.count_senders(axis.size)]
    receivers = request.label.count_receivers(axis.size)

    def receive(x: Tensor, dim: int) -> Tensor:
        chunk: Tensor = Axis.from_rank(axis.name, receivers, axis.index % receivers).share(x, dim)
        return chunk if axis.index < receivers else torch.zeros_like(chunk)

    if isinstance(request, AllGather):
        return torch.cat(parts, request.dim)
    if isinstance(request, AllToAll):
        return torch.cat([receive(x, request.split_dim) for x in parts], request.concat_dim)
    if isinstance(request, Broadcast):
        return parts[request.root].clone()
    total = torch.stack(parts).double().sum(0) / (axis.size if request.mean else 1)
    return (receive(total, request.dim) if isinstance(request, ReduceScatter) else total).to(parts[0].dtype)
