"""Tracking of the tensors in a module's forward pass that a later pipeline stage cannot compute for itself.

Every stage calls the module's ordinary ``forward``, so it recomputes whatever depends only on the batch, such as masks
and rotary tables. The other tensors are *tracked*: the outputs of FSDP units, and everything computed from those, from
parameters or from buffers that training updates. Each has a key that is the same in every pass, which lets one stage
pick it up and the next one put it back.
"""

from __future__ import annotations

import inspect
import os
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.weak import WeakIdKeyDictionary

from simdist._src.models.rng import seed_global_rngs

#: Operations that use only the shape, dtype and device of their first argument, or of all the others.
_IGNORE_FIRST = frozenset(
    [f"new_{kind}" for kind in ("empty", "full", "ones", "tensor", "zeros")]
    + [f"{kind}_like" for kind in ("empty", "full", "ones", "rand", "randint", "randn", "zeros")]
)
_IGNORE_OTHERS = frozenset({"expand_as", "reshape_as", "to", "type_as", "view_as"})
#: Operations that use the values of tensors although they return none.
_CONSUMERS = frozenset(
    {"__array__", "__bool__", "__float__", "__index__", "__int__", "__setitem__", "equal", "item", "numpy", "tolist"}
)
PLAIN_TYPES = (type(None), bool, int, float, str)
_INTERNAL_FILES = (os.path.dirname(torch.__file__) + os.sep, __file__)

#: Calls a unit, given its name, its own call function, and the positional and keyword arguments.
UnitCaller = Callable[[str, Callable[..., Any], tuple[Any, ...], dict[str, Any]], Any]


class SplitPoints(NamedTuple):
    """Where a module is split.

    Attributes:
        units: The FSDP units other than the root, by name.
        starts: The unit with which each stage after the first begins.
        traced: The units that later stages run instead of skipping them, because they store tensors for other code
            (such as a router's loss) or return integers or masks. Their operations are tracked one by one.
    """

    units: Mapping[str, nn.Module]
    starts: tuple[str, ...]
    traced: frozenset[str] = frozenset()


class ValueKey(NamedTuple):
    """The identity of a tracked tensor across passes.

    Attributes:
        call: The name and call number of the latest unit to have started when the tensor was created.
        place: The source line that created it, or None for a result of that unit.
        number: Its position among the tensors with the same ``call`` and ``place``.
    """

    call: tuple[str, int]
    place: Hashable
    number: int


class ValueTracker(TorchFunctionMode, ABC):
    """Base class for the observers of one forward pass of a split module.

    Args:
        sources: The parameters and the buffers that training updates.

    Attributes:
        stage: The stage to which the running code belongs.
        keys: The key of each tracked tensor.
        running: The outermost unit that is being called, if any.
    """

    def __init__(self, points: SplitPoints, sources: Collection[Tensor]) -> None:
        super().__init__()
        self.points, self.sources = points, {id(x): x for x in sources}
        self.stage, self.tracking = 0, True
        self.keys: Any = WeakIdKeyDictionary()
        self.running: str | None = None
        self._call = ("", 0)
        self._counts: Counter[Hashable] = Counter()

    @abstractmethod
    def cross(self, arguments: Sequence[Tensor]) -> None:
        """Handle the beginning of :attr:`stage`, given the tensors that its first unit is called with."""

    @abstractmethod
    def admit(self, key: ValueKey, x: Tensor, replaceable: bool) -> Tensor:
        """Return the tensor to track under ``key``: ``x`` or, if it is ``replaceable``, a substitute."""

    @abstractmethod
    def observe(self, read: Sequence[Tensor], created: Sequence[Tensor]) -> None:
        """Take note of an operation."""

    def run_unit(self, name: str, call: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Return the output of a unit that is not traced."""
        return call(*args, **kwargs)

    @contextmanager
    def track(self) -> Iterator[None]:
        """Observe the forward pass that runs in the context."""
        with intercept_units(self.points, self._call_unit), self:
            yield

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not self.tracking:
            return func(*args, **kwargs)
        name = getattr(func, "__name__", "")
        used = args[1:] if name in _IGNORE_FIRST else args[:1] if name in _IGNORE_OTHERS else args
        read = list_tensors((used, kwargs))
        versions = [x._version for x in read]
        result = func(*args, **kwargs)
        results = list_tensors(result)
        if not results and name not in _CONSUMERS:
            return result
        self.observe(read, [x for x in results if not any(x is other for other in read)])
        inside = self.running is not None and self.running not in self.points.traced
        if inside or not any(x in self.keys or id(x) in self.sources for x in read):
            return result
        return self._track_results(_find_caller(), result, read, versions)

    def _call_unit(self, name: str, call: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if self.running is not None:
            return call(*args, **kwargs)
        with torch._C.DisableTorchFunction():
            arguments = list_tensors((args, kwargs))
            if self.points.starts[self.stage : self.stage + 1] == (name,):
                self.stage += 1
                self.cross(arguments)
            self.observe(arguments, ())
            versions = [x._version for x in arguments]
        self._counts[name] += 1
        self._call, self.running = (name, self._counts[name]), name
        tracking, traced = self.tracking, name in self.points.traced
        try:
            result = call(*args, **kwargs) if traced else self.run_unit(name, call, args, kwargs)
        finally:
            self.running, self.tracking = None, tracking
        if traced or not tracking:
            return result
        with torch._C.DisableTorchFunction():
            return self._track_results(None, result, arguments, versions)

    def _track_results(self, place: Hashable, result: Any, inputs: Sequence[Tensor], versions: Sequence[int]) -> Any:
        """Track the tensors that an operation or a unit returned or modified in place."""
        seen = {id(x): x for x in inputs}

        def track(x: Tensor, replaceable: bool) -> Tensor:
            if id(x) in self.sources or x in self.keys:
                return x
            self._counts[self._call, place] += 1
            key = ValueKey(self._call, place, self._counts[self._call, place])
            x = self.admit(key, x, replaceable)
            self.keys[x] = key
            return x

        def track_output(x: Tensor) -> Tensor:
            if id(x) not in seen:
                seen[id(x)] = track(x, True)
            return seen[id(x)]

        for x, version in zip(inputs, versions, strict=True):
            if x._version != version and x not in self.keys:
                for modified in (x,) if x._base is None else (x, x._base):
                    track(modified, False)
        outputs = list_tensors(result)
        replaced = [track_output(x) is not x for x in outputs]
        return tree_map_only(Tensor, track_output, result) if any(replaced) else result


@contextmanager
def intercept_units(points: SplitPoints, caller: UnitCaller | None = None) -> Iterator[None]:
    """Give each call of a unit its own random numbers, and route it through ``caller``, if any.

    A unit's seed is drawn from the surrounding stream. The code between the units therefore draws the same numbers
    whether or not they are skipped, and activation checkpointing can replay them.
    """

    def call_unit(name: str, unit: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        with torch._C.DisableTorchFunction():
            seed = torch.randint(2**62, (), device="cpu").item()

        def call(*args: Any, **kwargs: Any) -> Any:
            with seed_global_rngs(f"unit/{seed}"):
                return type(unit)._call_impl(unit, *args, **kwargs)

        return call(*args, **kwargs) if caller is None else caller(name, call, args, kwargs)

    # Unlike ``forward``, ``_call_impl`` includes the unit's hooks, which may compute its weights.
    with ExitStack() as restore:
        for name, unit in points.units.items():
            vars(unit)["_call_impl"] = partial(call_unit, name, unit)
            restore.callback(vars(unit).pop, "_call_impl", None)
        yield


def list_tensors(tree: Any) -> list[Tensor]:
    """Return the tensors in nested tuples, lists and dicts."""
    # This runs for every operation, and tree_leaves is slow, so the common cases come first.
    if isinstance(tree, Tensor):
        return [tree]
    if isinstance(tree, PLAIN_TYPES):
        return []
    if type(tree) in (tuple, list, dict):
        return [x for item in (tree.values() if isinstance(tree, dict) else tree) for x in list_tensors(item)]
    return [x for x in tree_leaves(tree) if isinstance(x, Tensor)]


def _find_caller() -> Hashable:
    """Return the file and line of the innermost caller outside torch and this module."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_filename.startswith(_INTERNAL_FILES):
        frame = frame.f_back
    assert frame is not None
    return frame.f_code.co_filename, frame.f_lineno
