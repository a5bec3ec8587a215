"""Functions that run an optimizer step, and spend the simulated time of its counted operators."""

from __future__ import annotations

from collections.abc import Coroutine, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from simdist._src.base.compute_types import to_matmul_dtype
from simdist._src.base.errors import InputError
from simdist._src.training.optimizers.base import Closure, Rule, Stack, StepInputs
from simdist._src.training.optimizers.param_groups import Assignment, stays_in_replica
from simdist._src.training.optimizers.real_matrices import count_charged_matrices
from simdist._src.training.optimizers.step_counters import select_update
from simdist._src.worker.codecs.config import has_user_code
from simdist._src.worker.counting.methods import Count, charge_work, count_call
from simdist._src.worker.counting.operator_work import Padding
from simdist._src.worker.counting.stand_ins import StandIns, describe_worker, make_first_worker
from simdist._src.worker.counting.work import Work
from simdist._src.worker.linalg.blockwise import has_blocks
from simdist._src.worker.linalg.costs import Cost
from simdist._src.worker.linalg.zero_padding import round_up
from simdist._src.worker.program import Worker
from simdist._src.worker.program.program import Donation
from simdist._src.worker.program.purity_checks import check_purity, isolate_inputs
from simdist._src.worker.program.requests import Compute

#: Any learning rate gives the same operators.
_COUNTED_LR = 1e-3
_NAMES = {"products": "matmuls", "factorisation": "factorizations", "solves": "solves"}


async def record_compute(worker: Worker, dtype: torch.dtype, *costs: Cost) -> None:
    """Declare ``costs`` in ``dtype``, for a branch on values that the count on meta tensors does not take."""
    for cost in costs:
        scope = worker.scope if cost.is_batched or worker.scope is None else replace(worker.scope, is_batched=False)
        await worker.with_scope(scope).compute(
            cost.flops,
            memory_bytes=cost.numbers * dtype.itemsize,
            work=cost.work,
            format=to_matmul_dtype(dtype),
            kernels=cost.kernels,
        )


async def prepare_updates(
    assignments: Sequence[Assignment],
    params: Sequence[Tensor],
    grads: Sequence[Tensor],
    states: Sequence[Any],
    worker: Worker,
    closure: Closure | None = None,
) -> list[Any]:
    """Run the optimizers' work that spans all parameters or needs the loss, such as a global gradient norm.

    Each sequence has one item per parameter group. Returns the groups' optimizer states, with the results stored there.
    """
    prepared = list(states)
    for rule in dict.fromkeys(a.rule for a in assignments if a.rule.couples_stacks or a.rule.needs_closure):
        indices = [i for i, a in enumerate(assignments) if a.rule == rule]
        inputs = [StepInputs(assignments[i].stack, params[i], grads[i], states[i]) for i in indices]
        labeled = worker.labelled("optimizer", "all parameters", method=rule.name)
        if not rule.needs_closure:
            results = await _prepare_timed_step(rule, inputs, labeled)
        elif closure is not None:
            results = await rule.prepare_with_closure(inputs, closure, labeled)
        else:
            raise InputError(
                f"got the optimizer {rule.name!r}, which needs the loss, where only a gradient is known; expected an "
                "optimizer such as sgd"
            )
        for i, state in zip(indices, results, strict=True):
            prepared[i] = state
    return prepared


async def _prepare_timed_step(rule: Rule, inputs: Sequence[StepInputs], worker: Worker) -> list[Any]:
    stacks = tuple(step.stack for step in inputs)

    def prepare(values: Any) -> Coroutine[Any, Any, Any]:
        steps = [StepInputs(stack, *inputs) for stack, inputs in zip(stacks, values, strict=True)]
        return rule.prepare_step(steps, make_first_worker(worker))

    stand_ins = StandIns([step[1:] for step in inputs], worker, [_get_counter_shape(stack) for stack in stacks])
    count = count_call(rule, (stacks, describe_worker(worker)), stand_ins, prepare, _has_user_code)
    return await charge_work(rule.prepare_step(inputs, worker), rule.name, [count], partial(_request, worker, None))


def select_donation(
    donation: Donation | None, a: Assignment, grad: Tensor, reached: Mapping[str, Tensor]
) -> Donation | None:
    """Decide whether to update the parameter group ``a`` in place; return the permission ``donation`` if so, else None.

    ``grad`` must be a large CPU tensor. Every parameter must have a gradient, since the update cannot be undone.
    ``reached[name]`` is whether a parameter has a gradient. An empty ``reached`` means that no parameter is unused.
    """
    return donation if has_blocks(grad) and all(reached[name].all() for name in a.parameters if reached) else None


async def apply_update(
    a: Assignment, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker, donation: Donation | None = None
) -> tuple[Tensor, Any]:
    """Take an optimizer step on the parameter group ``a``, without counting its work.

    ``x`` is the group's stacked parameter shards. Returns the new ``x`` and state. ``donation`` permits an in-place
    step, which may overwrite ``x``, ``grad`` and ``state``. An out-of-place step raises ProgramError if it modifies
    these inputs or uses torch's global RNG. In-place steps are not checked.
    """
    if stays_in_replica(a.rule, a.placement):
        worker = worker.within("shards")
    new = x
    new_state = None
    if a._slices is not None and a._slices.form == "owners":
        tensor = a.placement.make_tensor_axis(worker)
        await a._slices.exchange(tensor, x, worker)
        new, new_state = await a.rule.update(a.stack, x, grad, state, lr, worker)
        await a._slices.exchange(tensor, x, worker, back=True)
    elif donation is not None:
        # Mark the state as overwritten beforehand, in case the update is interrupted.
        used = donation.used
        donation.used = True
        new_state = await a.rule.update_in_place(a.stack, x, grad, state, lr, worker)
        donation.used = used or new_state is not None
    if new_state is None:
        (x, grad, state), shared = isolate_inputs(a.rule, (x, grad, state))
        with check_purity(f"optimizer {a.rule.name!r}", shared, "parameters, a gradient or its state"):
            new, new_state = await select_update(a.rule, a.stack)(a.stack, x, grad, state, lr, worker)
    if x.element_size() == 2:
        new = new.to(x.dtype)  # the only rounding of decay and update; see Rule.decayed
    return new, new_state


async def apply_timed_update(
    a: Assignment, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker, donation: Donation | None = None
) -> tuple[Tensor, Any]:
    """Run :func:`apply_update`, and spend the time of the operators that the out-of-place step runs."""
    count = Count() if a.rule._declares_work else _count_update(a, (x, grad, state), worker)
    update = apply_update(a, x, grad, state, lr, worker, donation)
    if a.rule._declares_work or count.failure:
        update = _declare_traffic(a, update, worker)
    return await charge_work(update, a.rule.name, [count], partial(_request, worker, a.stack))


def _count_update(a: Assignment, values: tuple[Tensor, Tensor, Any], worker: Worker) -> Count:
    stack = a.stack
    real = 1 - stack.padding
    # A real job leaves out the all-zero matrices that pad a stack, unless it sends them.
    padding = Padding(stack.count, count_charged_matrices(stack, worker))

    def finish(count: Count) -> Count:
        count = count._replace(elementwise=count.elementwise.scale(real))
        return count.add_declared([Work(a.rule.operations * real * stack.local_numel)])

    def update(own: Any) -> Coroutine[Any, Any, Any]:
        return apply_update(a, own[0], own[1], own[2], _COUNTED_LR, make_first_worker(worker))

    key = stack, a._slices, a.placement, describe_worker(worker)
    stand_ins = StandIns(values, worker, [_get_counter_shape(stack)], padding=padding)
    return count_call(a.rule, key, stand_ins, update, _has_user_code, finish)


def _has_user_code(rule: Rule) -> bool:
    return has_user_code([rule, rule.unwrap()])


def _get_counter_shape(stack: Stack) -> tuple[int, ...]:
    return (stack.count, *(1,) * len(stack.shape)) if stack.skips else ()


async def _declare_traffic(
    a: Assignment, update: Coroutine[Any, Any, tuple[Tensor, Any]], worker: Worker
) -> tuple[Tensor, Any]:
    """Run ``update``, which reads at least the gradient, and reads and writes the parameters and the state."""
    new, state = await update
    memory_bytes = (1 - a.stack.padding) * (3 * worker.ops.own_bytes(new) + 2 * a.rule.state_bytes(state, worker))
    await worker.compute(0.0, memory_bytes=memory_bytes, work="elementwise", kernels=1)
    return new, state


def _request(worker: Worker, stack: Stack | None, index: int, work: Work) -> Compute:
    """Describe counted work, with what the timing model needs to divide it among gradient buckets."""
    if (scope := worker.scope) is not None and stack is not None:
        owners = 1
        if 0 < work.matrices < len(stack.names):  # with k ranks, up to k matrices take the time of one
            owners = round_up(stack.count, stack.mesh.owners) // work.matrices
            owners = max(1, owners * len(scope.parameters) // len(stack.names))
        if owners > 1 or not work.is_batched:
            worker = worker.with_scope(replace(scope, owners=owners, is_batched=work.is_batched))
    name = _NAMES.get(work.kind, "update")
    label = worker.mesh.workers.label
    return Compute(work.flops, work.memory_bytes, name, label, work.kind, work.format, work.kernels)
