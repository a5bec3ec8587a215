"""Access to the moment estimates in the snapshots of a wrapped torch optimizer."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor

from simdist._src.training.optimizers.base import Stack
from simdist._src.training.optimizers.moments import MomentOrder, MomentTransform, average_moment, bound_adam_mean
from simdist._src.training.optimizers.torch_bridge.distributed_step import SteppableOptimizer, TorchState
from simdist._src.training.optimizers.torch_bridge.functional_step import run_functional_step
from simdist._src.training.optimizers.torch_bridge.state_snapshots import KIND, OptimizerSnapshot
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.state_serialization import DynamicState


def get_parameter_state(snapshot: OptimizerSnapshot) -> dict[str, Any]:
    """Return the snapshot's ``optimizer.state[p]``, or that of the inner optimizer if the class wraps one."""
    found: dict[str, Any] = {}
    for value in snapshot["attributes"].values():
        if isinstance(value, dict) and value.get(KIND) == "optimizer":
            found |= get_parameter_state(value)
    for key, fields in snapshot["state"]["items"] if KIND in snapshot["state"] else ():
        if key == {KIND: "parameter"} and isinstance(fields, dict):
            found |= fields
    return found


def _replace_fields(value: Any, old: Mapping[str, Any], new: Mapping[str, Tensor]) -> Any:
    """Copy a snapshot with the tensors named in ``new`` replaced, also where a wrapper shares its inner state."""
    if isinstance(value, list):
        return [_replace_fields(item, old, new) for item in value]
    if not isinstance(value, dict):
        return value
    return {
        key: new[key]
        if key in new and isinstance(item, Tensor) and item.shape == old[key].shape
        else _replace_fields(item, old, new)
        for key, item in value.items()
    }


def edit_parameter_states(state: TorchState, edit: Callable[[int, dict[str, Any]], dict[str, Tensor]]) -> TorchState:
    """Return ``state`` with the fields that ``edit(snapshot index, optimizer.state[p])`` returns replaced."""
    memories = []
    for index, snapshot in enumerate(state.held["memories"]):
        fields = get_parameter_state(snapshot)
        memories.append(_replace_fields(snapshot, fields, edit(index, fields)))
    return state._replace(held=DynamicState(state.held, memories=memories))


async def average_torch_moments(
    stack: Stack, state: TorchState, moments: Mapping[str, MomentOrder], worker: Worker, on_shards: bool
) -> TorchState:
    """Average those of ``moments`` that the state holds over replicas."""
    if not state.steps:
        return state
    lead, fields = state.held["lead"], [get_parameter_state(snapshot) for snapshot in state.held["memories"]]
    names = [name for name in moments if all(isinstance(f.get(name), Tensor) and f[name].ndim for f in fields)]

    async def average(name: str) -> list[Tensor]:
        own = fields[0][name]
        if on_shards:
            return [(await average_moment(own, name, moments[name], worker)).expand_as(own)]
        # Every shard holds the whole state, so each averages its rows and the replica gathers the results.
        shards, dim, length = worker.mesh.shards, -own.ndim, own.shape[0]
        whole = torch.stack([f[name] for f in fields]).unflatten(0, (*lead, len(stack.names)))
        padded = torch.nn.functional.pad(whole, (0, 0) * (own.ndim - 1) + (0, -length % shards.size))
        rows = await average_moment(shards.share(padded, dim), name, moments[name], worker)
        mean = await shards.all_gather(rows, dim, part=name, wire="statistics" if moments[name] == 2 else None)
        mean = mean.narrow(dim, 0, length).expand_as(whole).reshape(-1, *own.shape)
        return list(mean.clamp(min=0) if moments[name] == 2 else mean)

    means = dict(zip(names, await together(*map(average, names)), strict=True))
    return edit_parameter_states(state, lambda index, _: {name: x[index] for name, x in means.items()})


async def transform_torch_moments(
    stack: Stack, state: TorchState, moments: Mapping[str, MomentOrder], transform: MomentTransform, on_shards: bool
) -> TorchState:
    """Apply ``transform`` to those of ``moments`` that one worker's state holds in the shape of the parameters."""
    if not state.steps:
        return state
    fields, new = [get_parameter_state(snapshot) for snapshot in state.held["memories"]], {}
    shape = (stack.count, stack.rows, *stack.shape[1:]) if on_shards else stack.shape
    for name, order in moments.items():
        if all(isinstance(f.get(name), Tensor) and f[name].shape == shape for f in fields):
            x = await transform(
                fields[0][name] if on_shards else torch.stack([f[name] for f in fields]), order, on_shards
            )
            new[name] = [x] if on_shards else list(x)
    return edit_parameter_states(state, lambda index, _: {name: x[index] for name, x in new.items()})


def bound_torch_moments(rule: SteppableOptimizer, state: TorchState) -> TorchState:
    """Apply :func:`simdist._src.training.optimizers.moments.bound_adam_mean` if the class keeps Adam's moments."""
    betas = _measure_betas(rule)
    if betas is None or not state.steps:
        return state

    def bound(_: int, fields: dict[str, Any]) -> dict[str, Tensor]:
        if not fields.keys() >= {"exp_avg", "exp_avg_sq"}:
            return {}
        return {"exp_avg": bound_adam_mean(fields["exp_avg"], fields["exp_avg_sq"], betas)}

    return edit_parameter_states(state, bound)


@lru_cache(maxsize=256)
def _measure_betas(rule: SteppableOptimizer) -> tuple[float, float] | None:
    """Return the decay rates if ``exp_avg`` and ``exp_avg_sq`` follow Adam's formulas in trial steps, else None.

    The names alone prove nothing: ADOPT's ``exp_avg``, for example, averages normalized gradients.
    """
    grads = 0.01 * torch.arange(1, 49, dtype=torch.float64, device="cpu").sin().reshape(3, 4, 4)
    x, snapshot, betas = torch.ones_like(grads[0]), None, dict[str, float]()
    expected = {"exp_avg": torch.zeros_like(x), "exp_avg_sq": torch.zeros_like(x)}
    for grad in grads:
        x, snapshot, _ = run_functional_step(
            lambda p: rule.make(p, 0.0), x, grad, snapshot, lr=rule.lr, made_with=rule.lr, draws=0
        )
        fields = get_parameter_state(snapshot)
        for name, sample in ("exp_avg", grad), ("exp_avg_sq", grad.square()):
            found = fields.get(name)
            if not isinstance(found, Tensor) or found.shape != sample.shape:
                return None
            beta = betas.setdefault(name, 1 - float(found[0, 0] / sample[0, 0]))
            expected[name] = beta * expected[name] + (1 - beta) * sample
            if beta >= 1 or not torch.allclose(found.double(), expected[name], rtol=1e-4, atol=0):
                return None
    return betas["exp_avg"], betas["exp_avg_sq"]
