"""Per-parameter views of batched optimizer state in ``optimizer.state``, and detection of a script's edits to them."""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping
from functools import partial
from operator import is_
from typing import Any, TypeAlias, cast

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from simdist._src.extras.real_jobs.param_stack import ParamStack
from simdist._src.extras.real_jobs.param_state import describe_fields, split_state
from simdist._src.worker.program.state_serialization import copy_containers, to_plain

State: TypeAlias = MutableMapping[Tensor, dict[str, Any]]


class StateViews:
    """Exposes the batched optimizer state of same-shaped parameters as per-parameter views in ``optimizer.state``.

    Editing a view in place changes the batched state. ``stack`` holds the parameters. Create this object before a step
    or a load changes ``stack.state``. ``extras`` has each parameter's initial gradient compression state. The attribute
    ``shapes`` has each state field's initial per-parameter shape; empty tensors and non-tensors get None.
    """

    def __init__(self, stack: ParamStack, extras: Mapping[Tensor, dict[str, Any]]) -> None:
        self.stack = stack
        self.shapes = {
            name: x.shape[1:] if isinstance(x, Tensor) and x.numel() else None
            for name, x in stack.state._asdict().items()
        }
        self._initial: dict[Tensor, Any] | None = {
            param: tree_map_only(Tensor, _copy_compactly, to_plain({**entry, **extras.get(param, {})}))
            for param, entry in split_state(stack).items()
        }
        self._extra_keys = {param: list(entry) for param, entry in extras.items()}
        self._published: dict[Tensor, dict[str, Any]] = {}
        self._scalars: list[tuple[Tensor, Tensor]] = []
        self._is_nested = any(isinstance(x, dict | list) for entry in extras.values() for x in entry.values())

    def copy_extras(self, param: Tensor) -> dict[str, Any]:
        """Return a copy of a parameter's initial gradient compression state. Call it only before the first step."""
        assert self._initial is not None
        extras = {key: self._initial[param][key] for key in self._extra_keys.get(param, ())}
        return cast("dict[str, Any]", tree_map_only(Tensor, Tensor.clone, extras))

    def __getstate__(self) -> dict[str, Any]:
        # pickle would turn each view into a separate copy of the whole stack.
        return {**vars(self), "_published": {}, "_scalars": []}

    def publish(self, state: State, *, stepped: bool = False) -> None:
        """Write per-parameter views of the batched state into ``state`` (``optimizer.state``), keeping other keys.

        Pass ``stepped=True`` after a step has updated these parameters, to free the stored copy of the initial state.
        """
        entries = split_state(self.stack)
        self._scalars = []
        for field in describe_fields(self.stack):
            self._is_nested |= field.kind == "opaque"
            if field.kind == "scalar" and isinstance(x := getattr(self.stack.state, field.name), Tensor):
                # Each parameter gets a copy, so that resetting its step count does not reset the others'.
                original = x.expand(len(entries), *x.shape)
                copies = original.clone()
                self._scalars.append((original, copies))
                for entry, copy in zip(entries.values(), copies.unbind(), strict=True):
                    entry[field.key] = copy
        for param, entry in entries.items():
            state.setdefault(param, {}).update(entry)
            self._published[param] = copy_containers(state[param]) if self._is_nested else dict(state[param])
        if stepped:
            self._initial = None

    def strip_fields(self, entry: Mapping[str, Any]) -> dict[str, Any]:
        """Return the extra items of a parameter's optimizer state ``entry``: compression state and user-added keys."""
        return {key: x for key, x in entry.items() if str(key).partition("@")[0] not in self.shapes}

    def is_edited(self, state: State) -> bool:
        """Return whether user code changed entries or step counts of the optimizer ``state`` since its last step."""
        are_identical = partial(_are_equal, by_value=False) if self._is_nested else is_
        for param, published in self._published.items():
            entry = state.get(param)
            if not isinstance(entry, dict) or entry.keys() != published.keys():
                return True
            if not all(map(are_identical, entry.values(), published.values(), strict=False)):
                return True
        return not all(torch.equal(*pair) for pair in self._scalars)

    def is_initial(self, state: State) -> bool:
        """Return whether the optimizer ``state`` of each parameter in ``self.stack`` is empty or has initial values."""
        return self._initial is not None and all(
            not state.get(param) or _are_equal(state[param], entry) for param, entry in self._initial.items()
        )


def _copy_compactly(x: Tensor) -> Tensor:
    """Return a copy of ``x``, stored as one expanded element if it is all zeros, as most initial states are."""
    return x.new_zeros(()).expand(x.shape) if x.is_meta or not x.any() else x.clone()


def _are_equal(a: Any, b: Any, by_value: bool = True) -> bool:
    if isinstance(a, dict) and isinstance(b, dict):
        return a.keys() == b.keys() and all(_are_equal(a[key], b[key], by_value) for key in a)
    if isinstance(a, list) and isinstance(b, list):
        return len(a) == len(b) and all(_are_equal(x, y, by_value) for x, y in zip(a, b, strict=True))
    if not by_value or type(a) is not type(b):
        return a is b
    return bool((a.is_meta or torch.equal(a, b.to(a))) if isinstance(a, Tensor) else a == b)
