"""Inspection of a torch optimizer's constructor: its configurable arguments, and whether it is supported."""

from __future__ import annotations

import inspect
import types
import typing
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from pydantic import PydanticUserError, TypeAdapter, ValidationError
from torch.optim import Optimizer

from simdist._src.base.errors import InputError
from simdist._src.training.optimizers.torch_bridge.elementwise import short_import_path

#: Sentinel for a missing default, or for a type that a scenario file cannot express.
MISSING = inspect.Parameter.empty


@dataclass(frozen=True)
class Argument:
    """A constructor argument of a torch optimizer: the type that a scenario file may set it to, and its default."""

    annotation: Any
    default: Any

    @property
    def required(self) -> bool:
        return self.default is MISSING


@dataclass(frozen=True)
class Signature:
    """The constructor signature of a torch optimizer.

    Attributes:
        arguments: arguments that a scenario can set. Those of other types (functions, tensors) keep their defaults.
        wraps: whether the class takes another optimizer instead of parameters.
        open: whether the class accepts ``**kwargs``.
    """

    arguments: dict[str, Argument]
    wraps: bool
    open: bool


def inspect_optimizer(torch_class: type[Optimizer]) -> Signature:
    """Inspect the constructor of a torch optimizer class.

    Raises:
        InputError: if the class is unsupported.
    """
    name = torch_class.__qualname__
    _reject_other_protocols(torch_class)
    parameters = list(inspect.signature(torch_class).parameters.values())
    if not parameters or parameters[0].kind in (parameters[0].VAR_POSITIONAL, parameters[0].VAR_KEYWORD):
        raise InputError(
            f"got the torch optimizer {name}, whose signature has no named parameters argument; {_EXPECTED}"
        )
    first, *rest = parameters
    if "model" in first.name:
        raise InputError(f"got the torch optimizer {name}, which takes a model instead of parameters; {_EXPECTED}")
    hints = _hints(torch_class)
    arguments = {}
    for parameter in rest:
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            continue
        argument = _argument(hints.get(parameter.name, parameter.annotation), parameter.default)
        if argument is not None:
            arguments[parameter.name] = argument
        elif parameter.default is MISSING:
            raise InputError(
                f"got the torch optimizer {name}, which requires the argument {parameter.name!r} of type "
                f"{parameter.annotation}, a type that a scenario cannot express; {_EXPECTED}"
            )
    wraps = "optimizer" in first.name
    if not wraps and "lr" not in arguments:
        raise InputError(
            f"got the torch optimizer {name}, which takes no learning rate 'lr', so lr_schedule would have no effect; "
            f"{_EXPECTED}"
        )
    return Signature(arguments, wraps, any(p.kind is p.VAR_KEYWORD for p in rest))


_EXPECTED = (
    "expected a class like torch.optim.Adam: Optimizer(params, lr=..., ...) with numbers, strings and tuples as "
    "arguments, and a step() that needs only one gradient. To adapt it, subclass it in your own file and set "
    "optimizer.name: my_file.py:Name"
)


#: Classes that would run without error but silently give wrong results, with the reason.
_SILENTLY_WRONG = {
    **dict.fromkeys(
        (f"pytorch_optimizer:{name}" for name in ("EmoNavi", "EmoLynx", "EmoFact")),
        "which adapts to the loss and assumes a loss of zero when step() gets no closure",
    ),
    "pytorch_optimizer:PCGrad": "which works on several losses in pc_backward(), not in step()",
    "pytorch_optimizer:LoRARite": "which updates only pairs of LoRA factors, marked in its own parameter groups",
}


def _reject_other_protocols(torch_class: type[Optimizer]) -> None:
    """Reject optimizers that one plain ``step()`` per gradient cannot drive, such as those that require a closure."""
    name = torch_class.__qualname__
    if short_import_path(torch_class) in _SILENTLY_WRONG:
        raise InputError(
            f"got the torch optimizer {name}, {_SILENTLY_WRONG[short_import_path(torch_class)]}; {_EXPECTED}"
        )
    if hasattr(torch_class, "first_step") and hasattr(torch_class, "second_step"):
        raise InputError(
            f"got the torch optimizer {name}, which takes two gradients per step (first_step, second_step) from "
            "the training loop; expected the built-in optimizer 'sam', such as {name: sam, lr: 0.1, radius: 0.05, "
            "base: {name: torch.optim:SGD, momentum: 0.9}}"
        )
    closure = inspect.signature(torch_class.step).parameters.get("closure")
    if closure is not None and closure.default is MISSING:
        raise InputError(
            f"got the torch optimizer {name}, whose step(closure) can recompute the loss any number of times, while "
            f"workers compute one gradient per step; {_EXPECTED}"
        )


def _hints(torch_class: type[Optimizer]) -> dict[str, Any]:
    try:
        return typing.get_type_hints(torch_class.__init__)
    except NameError, TypeError, AttributeError:  # e.g. names imported only under TYPE_CHECKING
        return {}


def _argument(annotation: Any, default: Any) -> Argument | None:
    """Return the configurable type and default of an argument, or None if a scenario cannot set it."""
    plain_type = Any if annotation is MISSING or isinstance(annotation, str) else _narrow_to_plain(annotation)
    if plain_type is MISSING or (default is not MISSING and not _is_plain(default)):
        return None
    if default is not MISSING:
        try:  # annotations can be wrong, so ignore one that rejects the default
            TypeAdapter(plain_type).validate_python(default)
        except ValidationError, PydanticUserError:
            plain_type = Any
    return Argument(plain_type, default)


_SCALARS = (bool, int, float, str, type(None))


def _narrow_to_plain(annotation: Any) -> Any:
    """Narrow an annotation to the types that plain data can express (no tensors, functions or modules)."""
    if annotation is Any or annotation in _SCALARS:
        return annotation
    if isinstance(annotation, type) and issubclass(annotation, int):  # IntEnum
        return int
    origin, inner = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is Literal:
        return annotation
    if origin is typing.Union:
        members = [narrowed for each in inner if (narrowed := _narrow_to_plain(each)) is not MISSING]
        # ``X | Y`` cannot be written for a runtime list of members.
        return typing.Union[tuple(members)] if members and members != [type(None)] else MISSING  # noqa: UP007
    if origin is tuple:
        members = [each if each is Ellipsis else _narrow_to_plain(each) for each in inner]
        return MISSING if MISSING in members else types.GenericAlias(tuple, tuple(members))
    if origin is not None and isinstance(origin, type) and issubclass(origin, Sequence):
        member = _narrow_to_plain(inner[0])
        return MISSING if member is MISSING else types.GenericAlias(tuple, (member, ...))
    if annotation is dict or (isinstance(origin, type) and issubclass(origin, Mapping)):
        return dict[str, Any]
    return MISSING


def _is_plain(value: Any) -> bool:
    if isinstance(value, (list, tuple)):
        return all(_is_plain(item) for item in value)
    if isinstance(value, dict):
        return all(isinstance(key, str) and _is_plain(item) for key, item in value.items())
    return isinstance(value, _SCALARS)
