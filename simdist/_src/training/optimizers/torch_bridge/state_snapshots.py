"""Snapshots of a torch optimizer as plain data, taken after a step and restored before the next.

Torch optimizers mutate themselves, but simdist optimizers must be pure. Each step therefore creates a new instance,
restores the previous snapshot into it, and takes a new snapshot afterward. A snapshot covers more than ``state_dict``:
it also includes instance attributes such as counters, wrapped optimizers and generators.

Plain data is what a checkpoint can hold: dicts with string keys, lists, tensors, numbers, strings and None. Any other
value is encoded as a dict whose :data:`KIND` key specifies how to rebuild it.
"""

from __future__ import annotations

import importlib
from collections import deque
from collections.abc import Callable
from functools import cache
from types import ModuleType
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from simdist._src.base.errors import ProgramError

#: Key that marks a dict as the encoding of a non-plain value.
KIND = "$kind"

OptimizerSnapshot = dict[str, Any]

_SEQUENCES: dict[str, tuple[type[Any], Callable[[list[Any]], Any]]] = {
    "tuple": (tuple, tuple),  # torch.Size too
    "set": (set, set),
    "deque": (deque, deque),
}


@cache
def _base_attributes() -> frozenset[str]:
    """Return the attribute names that every torch optimizer has, none of which holds class-specific state.

    This is computed lazily because constructing an optimizer imports torch's compiler, which takes seconds.
    """
    return frozenset(vars(Optimizer([torch.zeros(1)], {})))


def take_snapshot(optimizer: Optimizer, p: Tensor) -> OptimizerSnapshot:
    """Return a snapshot of the state and settings of ``optimizer``, whose only parameter is ``p``."""
    (group,) = optimizer.param_groups
    return {
        "state": _encode(dict(optimizer.state), p),
        "group": {key: _encode(value, p) for key, value in group.items() if key != "params"},
        "attributes": {
            key: _encode(value, p) for key, value in vars(optimizer).items() if key not in _base_attributes()
        },
        "marks": _encode(vars(p), p),  # attributes that the optimizer set on the parameter
    }


def restore_snapshot(optimizer: Optimizer, p: Tensor, memory: OptimizerSnapshot) -> None:
    """Restore a snapshot into a newly constructed optimizer whose only parameter is ``p``."""
    (group,) = optimizer.param_groups
    # Restore attributes first: a wrapped optimizer may share the state and group below, and both copies then agree.
    for key, value in memory["attributes"].items():
        current = vars(optimizer).get(key)
        vars(optimizer)[key] = _decode(value, p, current, key)
    vars(p).update(_decode(memory["marks"], p, vars(p), "parameter"))
    state = _decode(memory["state"], p, dict(optimizer.state), "state")
    optimizer.state.clear()
    optimizer.state.update(state)
    group.update({key: _decode(value, p, group.get(key), key) for key, value in memory["group"].items()})


def map_snapshot_tensors(memory: Any, change: Callable[[Tensor], Tensor]) -> Any:
    """Return a copy of a snapshot with ``change`` applied to every tensor."""
    if isinstance(memory, Tensor):
        return change(memory)
    if isinstance(memory, dict):
        return {key: map_snapshot_tensors(value, change) for key, value in memory.items()}
    return [map_snapshot_tensors(item, change) for item in memory] if isinstance(memory, list) else memory


def _encode(value: Any, p: Tensor) -> Any:
    if value is None or isinstance(value, (bool, str)):
        return value
    if isinstance(value, (int, float)):  # includes NumPy scalars and enums
        return int(value) if isinstance(value, int) else float(value)
    if isinstance(value, Tensor):
        return {KIND: "parameter"} if value is p else value.detach().clone()
    if isinstance(value, list):
        return [_encode(item, p) for item in value]
    if isinstance(value, dict):
        if all(isinstance(key, str) for key in value) and KIND not in value:
            return {key: _encode(item, p) for key, item in value.items()}
        return {KIND: "dict", "items": [[_encode(key, p), _encode(item, p)] for key, item in value.items()]}
    for kind, (cls, _) in _SEQUENCES.items():
        if isinstance(value, cls):
            length = getattr(value, "maxlen", None)
            return {KIND: kind, "items": [_encode(item, p) for item in value], "maxlen": length}
    if isinstance(value, torch.dtype):
        return {KIND: "dtype", "name": str(value).removeprefix("torch.")}
    if isinstance(value, torch.Generator):
        return {KIND: "generator", "device": str(value.device), "state": value.get_state()}
    if isinstance(value, Optimizer):
        return {KIND: "optimizer", **take_snapshot(value, p)}
    if callable(value) or isinstance(value, (type, ModuleType)) or not hasattr(value, "__dict__"):
        return {KIND: "constructed", "class": type(value).__name__}
    cls = type(value)
    attributes = {key: _encode(item, p) for key, item in vars(value).items()}
    return {KIND: "object", "class": f"{cls.__module__}:{cls.__qualname__}", "attributes": attributes}


def _decode(value: Any, p: Tensor, now: Any, where: str) -> Any:
    """Decode a snapshot value; ``now`` is the new instance's current value at the same location."""
    if isinstance(value, Tensor):
        return value.clone()
    if isinstance(value, list):
        return [_decode(item, p, None, where) for item in value]
    if not isinstance(value, dict):
        return value
    kind = value.get(KIND)
    if kind is None:
        inner = now if isinstance(now, dict) else {}
        return {key: _decode(item, p, inner.get(key), f"{where}.{key}") for key, item in value.items()}
    if kind == "parameter":
        return p
    if kind == "dict":
        inner = now if isinstance(now, dict) else {}
        pairs = [(_decode(key, p, None, where), item) for key, item in value["items"]]
        return {key: _decode(item, p, inner.get(key), where) for key, item in pairs}
    if kind in _SEQUENCES:
        items = [_decode(item, p, None, where) for item in value["items"]]
        return deque(items, value["maxlen"]) if kind == "deque" else _SEQUENCES[kind][1](items)
    if kind == "dtype":
        return getattr(torch, value["name"])
    if kind == "generator":
        generator = torch.Generator(value["device"])
        generator.set_state(value["state"])
        return generator
    if kind == "optimizer":
        restore_snapshot(now, p, value)
        return now
    if kind == "object":
        module, _, name = value["class"].partition(":")
        cls: Any = importlib.import_module(module)
        for part in name.split("."):
            cls = getattr(cls, part)
        # Reuse the object that the constructor made, since it holds members that cannot be saved, such as functions.
        instance = now if type(now) is cls else cls.__new__(cls)
        attributes = vars(instance)
        attributes.update(
            {k: _decode(item, p, attributes.get(k), f"{where}.{k}") for k, item in value["attributes"].items()}
        )
        return instance
    if now is None:
        raise ProgramError(
            f"the optimizer keeps a {value['class']} in {where!r}, which cannot be saved; expected tensors, numbers, "
            "strings, lists, dicts, or objects that contain only these"
        )
    return now
