"""Conversion between the batched optimizer state of same-shaped parameters and ``torch.optim``'s per-parameter state.

``torch.distributed.checkpoint`` assumes that plain tensors under the same key are equal on all ranks. A state field
that is sharded like its parameter is therefore saved as a DTensor, and any other field that differs between ranks has
the rank in its key, as in ``buffer@replica1``.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from itertools import repeat
from math import prod
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Shard

from simdist._src.base.errors import InputError, ProgramError
from simdist._src.extras.real_jobs.param_stack import ParamStack, find_split_dims, pad_rows, to_local
from simdist._src.training.optimizers.low_rank.power_iteration import LowRankOptimizer
from simdist._src.worker.program.state_serialization import from_plain, to_plain

#: The moments of torch's optimizers. Other unknown keys in a parameter's state are the script's own.
_TORCH_KEYS = frozenset({"exp_avg", "exp_avg_sq", "momentum_buffer"})

ONE_FILE_HINT = (
    "Save one file after consolidate_state_dict() on all ranks, or convert a distributed checkpoint to one with "
    "dcp_to_torch_save"
)


class _Field(NamedTuple):
    """How the optimizer state field ``name``, such as a momentum buffer, is stored in ``optimizer.state[param][key]``.

    ``kind`` is ``rows`` for a tensor sharded like the parameter, ``shared`` for a tensor equal on all shards, or
    ``scalar`` for a value like a step count. An ``opaque`` field covers several parameters, and is stored whole under
    the first parameter. ``averages`` marks a per-replica buffer that may be replaced by its mean over the replicas.
    """

    name: str
    key: str
    kind: Literal["rows", "shared", "scalar", "opaque"]
    averages: bool = False


def describe_fields(stack: ParamStack) -> list[_Field]:
    """Return the name, key and sharding of each optimizer state field (such as momentum) of a batch of parameters."""
    a = stack.assignment
    mesh = stack.worker.mesh
    layouts = a.rule.describe_state()
    rows = a.rule.orient(a.stack).rows
    replica = f"@replica{mesh.replicas.index}" if mesh.replicas.size > 1 else ""
    shard = f"@shard{mesh.shards.index}" if mesh.shards.size > 1 else ""
    fields = []
    for name, x in stack.state._asdict().items():
        if x is None or isinstance(x, int | float) or (isinstance(x, Tensor) and not (x.ndim and x.numel())):
            fields.append(_Field(name, name, "scalar"))
            continue
        layout = None
        if isinstance(x, Tensor) and len(x) == a.stack.count:
            layout = layouts.get(name, "rows" if x.shape[1:2] == (rows,) else "shared")
        if layout in ("rows", "mean_rows", "shared"):
            averages = layout == "mean_rows" and stack.syncs_replicas
            kind: Literal["rows", "shared"] = "shared" if layout == "shared" and not a.whole else "rows"
            fields.append(_Field(name, name + replica * (averages or stack.is_local), kind, averages))
        else:
            fields.append(_Field(name, name + replica + shard, "opaque"))
    return fields


def list_residual_fields(stack: ParamStack) -> list[_Field]:
    """Describe the optimizer state buffers that differ between replicas, such as error-feedback residuals."""
    layouts = {} if stack.is_local else stack.assignment.rule.describe_state()
    return [
        field for field in describe_fields(stack) if field.kind == "rows" and layouts.get(field.name) == "mean_rows"
    ]


def split_state(stack: ParamStack, means: Mapping[str, Tensor] | None = None) -> dict[Tensor, dict[str, Any]]:
    """Split the batched optimizer state of same-shaped parameters into ``{parameter: {key: view}}``.

    The views keep the shards' zero padding. ``means`` has averages over the replicas, to use instead of this replica's
    values. For example, ``means["buffer"]`` replaces the key ``buffer@replica1`` by the key ``buffer``.
    """
    states: dict[Tensor, dict[str, Any]] = {param: {} for param in stack.params.values()}
    for name, key, kind, _ in describe_fields(stack):
        x = getattr(stack.state, name)
        if means and name in means:
            x = means[name]
            key = name
        if kind == "opaque":
            next(iter(states.values()))[key] = to_plain(x)
            continue
        if kind != "scalar" and stack.assignment.whole:
            x = x[: len(stack.assignment.stack.names)].unflatten(0, (len(states), stack.rows, -1))
        # The batch dimension may be padded beyond the last parameter.
        for state, entry in zip(states.values(), repeat(x) if kind == "scalar" else x.unbind(), strict=False):
            state[key] = entry
    return states


def export_state(stack: ParamStack, means: Mapping[str, Tensor] | None = None) -> dict[Tensor, dict[str, Any]]:
    """Return ``{parameter: optimizer state}`` of a batch of parameters for a checkpoint, with shards as DTensors.

    ``means`` maps field names to their averages over the replicas, which then replace this replica's own values.
    """
    states = split_state(stack, means)
    if stack.worker.mesh.shards.size == 1:
        return states
    keys = {key for field in describe_fields(stack) if field.kind == "rows" for key in (field.name, field.key)}
    return {
        param: {key: distribute_rows(x, param, "@" in key) if key in keys else x for key, x in state.items()}
        for param, state in states.items()
    }


async def average_state(stack: ParamStack) -> dict[str, Tensor]:
    """Return the mean over replicas of each optimizer state field that may be averaged, such as error feedback."""
    replicas = stack.worker.mesh.replicas
    names = [field.name for field in describe_fields(stack) if field.averages]
    return {name: await replicas.mean(getattr(stack.state, name), wire="statistics") for name in names}


def distribute_rows(x: Tensor, param: Tensor, is_per_replica: bool) -> DTensor:
    """Return a copy of the local shard ``x``, without its padding, as a DTensor sharded along dim 0 like ``param``.

    With ``is_per_replica``, the DTensor's mesh omits HSDP's replicate dimension, so each replica keeps its own values.
    """
    assert isinstance(param, DTensor)
    mesh = param.device_mesh
    placements = param.placements
    if is_per_replica and mesh.ndim > 1:  # on an HSDP mesh, loaders would copy the first replica's value to all
        mesh = DeviceMesh.from_group(mesh.get_group(find_split_dims(param)[0]), mesh.device_type)
        placements = (Shard(0),)
    shape = torch.Size((len(param), *x.shape[1:]))
    stride = tuple(shape[dim + 1 :].numel() for dim in range(len(shape)))
    # torch.save fails on a DTensor whose local tensor is a view with an offset.
    local = x[: len(param.to_local())].clone(memory_format=torch.contiguous_format)
    return DTensor.from_local(local, mesh, placements, shape=shape, stride=stride)


def select_local_shard(x: Tensor, param: Tensor) -> Tensor:
    """Return this rank's dim-0 shard of ``x``, an optimizer state tensor from a checkpoint.

    ``x`` may be the full tensor or already be sharded like ``param``. Raises InputError if it is another rank's shard.
    """
    index, count = _locate_shard(param)
    if (saved := _locate_shard(x)) not in ((0, 1), (index, count)):
        raise InputError(
            f"got the state of shard {saved[0]} of {saved[1]}; expected shard {index} of {count}. Save a file on each "
            "rank, or use torch.distributed.checkpoint"
        )
    if saved[1] > 1 or x.shape[:1] != param.shape[:1] or count == 1:
        return to_local(x)
    rows = -(-len(x) // count)
    return to_local(x)[rows * index :][:rows]


def _locate_shard(x: Tensor) -> tuple[int, int]:
    """Return (shard index, number of shards) of the DTensor ``x`` on the rank that created it; (0, 1) if unsharded."""
    if isinstance(x, DTensor) and (dims := find_split_dims(x)) and (position := x.device_mesh.get_coordinate()):
        return position[dims[0]], x.device_mesh.size(dims[0])
    return 0, 1


def import_state(stack: ParamStack, saved: Mapping[Tensor, Mapping[str, Any]]) -> Any:
    """Combine the per-parameter optimizer states ``saved`` for ``stack``, a batch of same-shaped parameters.

    Returns a named tuple like ``stack.state``, stacked over the parameters. Raises InputError if a state does not fit.
    """
    values = {}
    for field in describe_fields(stack):
        like = getattr(stack.state, field.name)
        entries = []
        for name, param in stack.params.items():
            state = saved.get(param, {})
            key = field.name if field.averages and field.key not in state else field.key
            if key not in state:
                raise InputError(
                    f"got the state {sorted(state)} for {name!r}; expected {field.key!r}. Load the state_dict() that "
                    f"this rank saved with the same optimizer. {ONE_FILE_HINT}"
                )
            entries.append(state[key])
            if field.kind in ("scalar", "opaque"):
                values[field.name] = _import_whole(like, entries[0], f"the state {key!r} of {name!r}")
                break
        else:
            values[field.name] = _stack_entries(stack, field, entries, like)
    _report_foreign_state(stack, saved)
    return stack.state._replace(**values)


def _report_foreign_state(stack: ParamStack, saved: Mapping[Tensor, Mapping[str, Any]]) -> None:
    fields = stack.state._fields
    keys = {key for param in stack.params.values() for key in saved.get(param, ())}
    if foreign := sorted(_TORCH_KEYS.intersection(keys).difference(fields)):
        warnings.warn(
            f"got the state {foreign}, which has no effect; {stack.assignment.rule.name} uses {', '.join(fields)}",
            stacklevel=1,
        )


def _import_whole(like: Any, value: Any, label: str) -> Any:
    if isinstance(like, Tensor) and isinstance(value, Tensor | int | float):
        value = torch.as_tensor(value, dtype=like.dtype).clone()
    try:
        return from_plain(like, value)
    except ProgramError as error:
        raise InputError(f"cannot use {label}: {error}") from None


def _stack_entries(stack: ParamStack, field: _Field, entries: list[Any], like: Tensor) -> Tensor:
    a = stack.assignment
    parts = []
    # The last dimension of a factor is its rank. It is checked only if it cannot change during training.
    is_fixed = isinstance(a.rule, LowRankOptimizer) and not a.rule.adapts_costs
    end = None if is_fixed or field.name in a.rule.describe_moments() else -1
    for (name, param), entry in zip(stack.params.items(), entries, strict=True):
        if not isinstance(entry, Tensor | int | float):
            raise InputError(f"got {entry!r} for the state {field.name!r} of {name!r}; expected a tensor")
        x = entry if isinstance(entry, Tensor) else like.new_tensor(entry)
        x = (select_local_shard(x, param) if field.kind == "rows" else to_local(x)).to(like)
        if not x.ndim:  # scripts assign step counts as scalars
            x = x.expand((stack.rows, prod(a.shape[1:-2]), *like.shape[1:]) if a.whole else like.shape[1:])
        shape = x.shape
        if field.kind == "rows" and stack.worker.mesh.shards.size > 1 and len(x) == len(to_local(param)):
            x = pad_rows(x, stack.rows)
        x = x.flatten(0, 1) if a.whole else x[None]
        if x.shape[1:end] != like.shape[1:end] or len(x) * len(entries) != len(a.stack.names):
            raise InputError(
                f"got the shape {tuple(shape)} for the state {field.name!r} of {name!r}; expected "
                f"{tuple(like.shape[1:])}: it belongs to other settings, another shape or another sharding"
            )
        parts.append(x)
    return pad_rows(torch.cat(parts), a.stack.count)
