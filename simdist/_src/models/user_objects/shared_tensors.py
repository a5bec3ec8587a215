"""The driver's values of the tensors that model and loss functions refer to, for the other processes of a run.

Such a process imports the user's file again. A module that the file builds at its top level then has other weights if
they are random, or if the driver loaded them after the import.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from simdist._src.base.errors import InputError
from simdist._src.models.callables import import_and_seed, resolve_callable
from simdist._src.models.rng import checksum
from simdist._src.models.user_objects.module_isolation import open_loan, return_objects
from simdist._src.models.user_objects.object_graph import ObjectGraph, has_type
from simdist._src.models.user_objects.object_state import is_dense

#: Parameters beyond this total are only compared. Large models come from files, which every process reads alike.
MAX_PARAMETER_BYTES = 2**30
#: Other tensors and arrays beyond this total are left out, since they may be data or cached activations.
MAX_OTHER_BYTES = 2**26


class _Values(NamedTuple):
    """A tensor or array: its shape and dtype, its checksum, and its bytes unless it is too large to send."""

    form: str
    checksum: int
    raw: np.ndarray[Any, Any] | None


class SharedTensors:
    """The tensors, arrays and training flags that some functions reach. Values are copied only when this is pickled.

    Args:
        functions: Import paths by the name of their setting, which include ``model``.
        seed: The run's seed.
    """

    def __init__(self, functions: Mapping[str, str], seed: int) -> None:
        return_objects()
        found = _find_objects(functions, seed)
        self._seed = seed
        self._flags = {path: getattr(x, flag) for path, x in found.items() if (flag := _select_flag(x))}
        # Unlike a parameter itself, its ``data`` keeps the user's values when a task borrows it.
        self._parameters = {path: x.data for path, x in found.items() if has_type(x, nn.Parameter)}
        self._others = {path: x.data for path, x in found.items() if has_type(x, Tensor) and path not in self._flags}
        self._others |= {path: x for path, x in found.items() if has_type(x, np.ndarray)}
        self._received: dict[str, _Values] = {}

    def __getstate__(self) -> dict[str, Any]:
        sent = _select_smallest(self._parameters, MAX_PARAMETER_BYTES)
        values = {path: _pack(x, path in sent) for path, x in self._parameters.items()}
        values |= {path: _pack(self._others[path], True) for path in _select_smallest(self._others, MAX_OTHER_BYTES)}
        return {**vars(self), "_parameters": {}, "_others": {}, "_received": self._received | values}

    def install(self, functions: Mapping[str, str]) -> None:
        """Give this process's objects the values that were received.

        Args:
            functions: The same functions, with this process's paths.

        Raises:
            InputError: If a parameter has another shape or dtype here, or other values and is too large to send.
        """
        if not self._received:
            return
        return_objects()
        found = _find_objects(functions, self._seed)
        if self._received.keys() - found.keys():  # the driver's model function has filled a cache
            found = self._find_after_call(functions)
        if self._find_conflict(found):  # what the model function replaces on every call does not matter
            found = {path: x for path, x in self._find_after_call(functions).items() if found.get(path) is x}
        if conflict := self._find_conflict(found):
            raise InputError(
                f"{conflict} in another process, which imports the file again; expected the same as on the driver: "
                "build and load the module inside the model function, or at the top level of its file after "
                "torch.manual_seed"
            )
        for path, x in found.items():
            if path in self._received:
                _unpack(self._received[path], x)
            if path in self._flags and (flag := _select_flag(x)):
                setattr(x, flag, self._flags[path])

    def _find_after_call(self, functions: Mapping[str, str]) -> dict[str, Any]:
        with open_loan() as loan, import_and_seed(functions["model"], "model", f"{self._seed}/model"):
            loan.call(functions["model"], "model")
        return _find_objects(functions, self._seed)

    def _find_conflict(self, found: Mapping[str, Any]) -> str:
        """Describe a parameter that cannot be given the driver's values, or return an empty string."""
        for path, values in self._received.items():
            if not has_type(x := found.get(path), nn.Parameter):
                continue
            if _describe_form(x) != values.form:
                return f"workload.{path}: got {_describe_form(x)} instead of {values.form}"
            if values.raw is None and _pack(x, False) != values:
                return f"workload.{path}: got other values"
        return ""


def _find_objects(functions: Mapping[str, str], seed: int) -> dict[str, Any]:
    """Return the modules, dense tensors and numeric arrays that the functions reach, by unique paths."""
    roots = {}
    for what, path in functions.items():
        with import_and_seed(path, what, f"{seed}/model"):
            roots[what] = resolve_callable(path, what)
    graph = ObjectGraph([roots])
    found: dict[str, Any] = {}
    for key, x in graph.objects.items():
        is_array = type(x) is np.ndarray and x.flags.writeable and x.dtype.kind in "biufc"
        if is_array or (is_dense(x) and x.is_leaf) or has_type(x, nn.Module):
            path = graph.paths[key].removeprefix("[0].")
            while path in found:
                path += "'"
            found[path] = x
    return found


def _select_flag(x: Any) -> str | None:
    if has_type(x, nn.Module):
        return "training"
    return "requires_grad" if has_type(x, nn.Parameter) else None


def _select_smallest(tensors: Mapping[str, Any], budget: int) -> set[str]:
    selected = set()
    for path in sorted(tensors, key=lambda path: tensors[path].nbytes):
        budget -= tensors[path].nbytes
        if budget >= 0:
            selected.add(path)
    return selected


def _describe_form(x: Any) -> str:
    return f"{list(x.shape)} {str(x.dtype).removeprefix('torch.')}"


def _pack(x: Any, with_bytes: bool) -> _Values:
    if has_type(x, Tensor):
        dense = x.detach().cpu().clone(memory_format=torch.contiguous_format)
        raw = dense.reshape(-1).view(torch.uint8).numpy()
    else:
        raw = x.flatten().view(np.uint8)
    return _Values(_describe_form(x), checksum(raw), raw if with_bytes else None)


def _unpack(values: _Values, x: Any) -> None:
    own = _pack(x, False)
    if values.raw is None or own.form != values.form or own.checksum == values.checksum:
        return
    if has_type(x, Tensor):
        x.data.copy_(torch.from_numpy(values.raw.copy()).view(x.dtype).reshape(x.shape))
    else:
        x[...] = values.raw.view(x.dtype).reshape(x.shape)
