"""Conversion of worker state to and from plain data that ``torch.load(weights_only=True)`` can read.

A state is a nested structure of named tuples, tuples, lists and string-keyed dicts whose leaves are tensors, numbers,
booleans or None. Classes are not saved: a state is rebuilt from a template of the same structure, created by ``init``.
Loading a checkpoint therefore runs no code, and renaming a class does not break old checkpoints.
"""

from __future__ import annotations

from collections.abc import Iterator
from copy import copy
from typing import Any, NamedTuple, TypeAlias, Union, cast

import torch
from torch import Tensor

from simdist._src.base.errors import ProgramError
from simdist._src.worker.program.nonblocking import Handle

#: Types that round-trip through ``torch.save`` and ``torch.load(..., weights_only=True)``.
PlainData: TypeAlias = Union[Tensor, bool, int, float, str, "list[PlainData]", "dict[str, PlainData]", None]


CPU = torch.device("cpu")


class DynamicState(dict[str, Any]):
    """A state dict whose structure may change during training, such as the state of a torch optimizer.

    It may contain only string-keyed dicts, lists, tensors, numbers, booleans, strings and None. Its contents are
    restored as saved, without validation against a template. Tensors saved on a GPU return to the run's device, and
    tensors that a GPU run kept on the CPU stay there.
    """


class _WholeState(NamedTuple):
    like: Any
    saved: PlainData


def to_plain(state: Any) -> PlainData:
    """Convert nested training state for ``torch.load(weights_only=True)``: named tuples to dicts, tuples to lists.

    Tensors are detached but not copied, except for expanded tensors and views of a larger storage, so serialize them
    before the next step. An unsupported type raises a ProgramError that names the field.
    """
    return _to_plain(state, "state")


def from_plain[T](like: T, plain: PlainData) -> T:
    """Rebuild nested training state from a checkpoint's dicts and lists (``plain``), with the types of ``like``.

    ``like`` is any state for the same optimizer and parameters, such as a freshly initialized one. Each tensor is moved
    to the device of its counterpart in ``like``. Sizes may differ, because low-rank factors can grow or shrink. A field
    that is missing or unknown, or differs in length, type, dtype or number of dimensions, raises ProgramError.
    A :class:`Handle` may come and go. While the state holds one, so may whatever else starts as None.
    """
    return cast("T", _from_plain(like, plain, "state", _WholeState(like, plain)))


def iter_tensors(state: Any) -> Iterator[Tensor]:
    """Yield every tensor in nested tuples, lists and dicts, in order."""
    pending = [state]
    while pending:
        if isinstance(item := pending.pop(), (tuple, list)):
            pending += item[::-1]
        elif isinstance(item, dict):
            pending += reversed(item.values())
        elif isinstance(item, Tensor):
            yield item


def count_bytes(state: Any) -> int:
    """Return the total size in bytes of the tensors in nested tuples, lists and dicts."""
    return sum(x.numel() * x.element_size() for x in iter_tensors(state))


def find_device(state: Any) -> torch.device:
    """Return the device of the first non-CPU tensor in nested tuples, lists and dicts, or the CPU if there is none."""
    return next((x.device for x in iter_tensors(state) if not x.is_cpu), CPU)


def copy_containers(state: Any) -> Any:
    """Copy nested tuples, lists and dicts, sharing their tensors with the original."""
    if not isinstance(state, (dict, list, tuple)):
        return state
    if isinstance(state, dict):
        result = type(state)(state) if type(state) in (dict, DynamicState) else copy(state)
        for key, item in state.items():
            if type(item) is not Tensor:
                result[key] = copy_containers(item)
        return result
    if type(state) in (list, tuple):
        return type(state)(map(copy_containers, state))
    return state if _fields(state) is None else type(state)(*map(copy_containers, state))


def _to_plain(value: Any, path: str, loose: bool = False) -> PlainData:
    if isinstance(value, Tensor):
        tensor = value.detach()
        owns_storage = tensor.numel() * tensor.element_size() == tensor.untyped_storage().nbytes()
        return tensor if owns_storage else tensor.clone()
    if value is None or type(value) in (bool, int, float):
        return cast("PlainData", value)
    if isinstance(value, tuple) and loose:
        raise ProgramError(f"{path}: got a tuple, which would be restored as a list; expected a list")
    fields = _fields(value)
    if fields is not None:
        return {name: _to_plain(getattr(value, name), f"{path}.{name}") for name in fields}
    if isinstance(value, (list, tuple)):
        return [_to_plain(item, f"{path}[{i}]", loose) for i, item in enumerate(value)]
    if isinstance(value, str) and loose:
        return value
    if isinstance(value, dict):
        loose = loose or isinstance(value, DynamicState)
        for key in value:
            if not isinstance(key, str):
                raise ProgramError(f"{path}: got the key {key!r} in a dict; expected string keys, or use a list")
        return {key: _to_plain(item, f"{path}[{key!r}]", loose) for key, item in value.items()}
    raise ProgramError(
        f"{path}: got {_describe_type(value)}, which a checkpoint cannot hold; expected tensors, numbers, "
        "booleans or None in named tuples, lists or dicts"
    )


def _from_plain(like: Any, plain: Any, path: str, root: _WholeState) -> Any:
    if plain is None and (like is None or isinstance(like, Handle)):
        return None
    if like is None and _has_handle(root.saved):
        return _rebuild(plain, {**dict(_iter_named_tuples(root.like)), Handle._fields: Handle})
    if type(like) in (list, tuple, dict) and not like and _has_handle(plain):  # a queue of transfers
        return type(like)(_from_plain(None, plain, path, root))
    if isinstance(like, Tensor):
        return _restore_tensor(like, plain, path)
    fields = _fields(like)
    if fields is not None:
        return type(like)(**_restore_items({name: getattr(like, name) for name in fields}, plain, path, "{}.{}", root))
    if isinstance(like, DynamicState):
        if not isinstance(plain, dict):
            raise ProgramError(f"{path}: got {_describe_type(plain)}; expected a dict")
        return DynamicState(plain)
    if isinstance(like, dict):
        return _restore_items(like, plain, path, "{}[{!r}]", root)
    if isinstance(like, (list, tuple)):
        if not isinstance(plain, list) or len(plain) != len(like):
            got = f"a list of {len(plain)}" if isinstance(plain, list) else _describe_type(plain)
            raise ProgramError(f"{path}: got {got}; expected a list of {len(like)}")
        pairs = enumerate(zip(like, plain, strict=True))
        return type(like)(_from_plain(template, saved, f"{path}[{i}]", root) for i, (template, saved) in pairs)
    if type(plain) is not type(like):
        raise ProgramError(f"{path}: got {_describe_type(plain)}; expected {_describe_type(like)}")
    return plain


def _rebuild(plain: Any, classes: dict[tuple[str, ...], type]) -> Any:
    """Restore data without a template. A dict becomes the one of the named tuple ``classes`` that has its keys."""
    if isinstance(plain, list):
        return [_rebuild(item, classes) for item in plain]
    if not isinstance(plain, dict):
        return plain
    return classes.get(tuple(plain), dict)(**{key: _rebuild(item, classes) for key, item in plain.items()})


def _iter_named_tuples(state: Any) -> Iterator[tuple[tuple[str, ...], type]]:
    if fields := _fields(state):
        yield fields, type(state)
    for item in _list_items(state):
        yield from _iter_named_tuples(item)


def _has_handle(plain: Any) -> bool:
    return (isinstance(plain, dict) and tuple(plain) == Handle._fields) or any(map(_has_handle, _list_items(plain)))


def _list_items(state: Any) -> list[Any]:
    return list(state.values() if isinstance(state, dict) else state if isinstance(state, list | tuple) else ())


def _restore_items(like: dict[str, Any], plain: Any, path: str, item: str, root: _WholeState) -> dict[str, Any]:
    if not isinstance(plain, dict):
        raise ProgramError(f"{path}: got {_describe_type(plain)}; expected a dict of {', '.join(like) or 'nothing'}")
    missing = [key for key in like if key not in plain]
    unknown = [key for key in plain if key not in like]
    if missing or unknown:
        problems = [
            f"{item.format(path, key)} is {problem}"
            for problem, keys in (("missing", missing), ("unknown", unknown))
            for key in keys
        ]
        raise ProgramError(
            f"{'; '.join(problems)}; expected {', '.join(like) or 'nothing'}: the state is corrupt, or was saved by a "
            "different optimizer"
        )
    return {key: _from_plain(like[key], plain[key], item.format(path, key), root) for key in like}


def _restore_tensor(like: Tensor, plain: Any, path: str) -> Tensor:
    if not isinstance(plain, Tensor):
        raise ProgramError(f"{path}: got {_describe_type(plain)}; expected {_describe_type(like)}")
    # A slow moving average of 16-bit values is kept in float32, which holds a saved bfloat16 exactly.
    widens = (plain.dtype, like.dtype) == (torch.bfloat16, torch.float32)
    if (plain.dtype != like.dtype and not widens) or plain.ndim != like.ndim:
        raise ProgramError(
            f"{path}: got {_describe_type(plain)}; expected {_describe_type(like)} (sizes may differ): the state was "
            "saved with a different optimizer, engine or precision"
        )
    return plain.to(like.device, like.dtype)


def _fields(value: Any) -> tuple[str, ...] | None:
    return cast("tuple[str, ...]", value._fields) if isinstance(value, tuple) and hasattr(value, "_fields") else None


def _describe_type(value: Any) -> str:
    if isinstance(value, Tensor):
        return f"a tensor of {value.ndim} dimensions in {str(value.dtype).removeprefix('torch.')}"
    return "None" if value is None else f"a value of type {type(value).__name__}"
