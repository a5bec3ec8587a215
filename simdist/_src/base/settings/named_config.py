"""Conversion between named config sections and objects: ``{name: muon, lr: 0.02}`` and ``Muon(lr=0.02)``.

Such a field accepts an instance, a name, or a mapping with the name and the settings of the selected class. A
user-defined class is named by its import path, ``package.module:Name`` or ``file.py:Name``, so that a saved scenario
can load it again.
"""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ValidationError
from pydantic_core import PydanticCustomError, to_jsonable_python

from simdist._src.base.errors import InputError
from simdist._src.base.settings import Settings, resolve_absolute_path
from simdist._src.base.settings.registry import Registry, get_import_path
from simdist._src.base.settings.units import (
    DerivedRate,
    Rate,
    Seconds,
    format_rate,
    format_time,
    parse_rate,
    parse_time,
)
from simdist._src.base.settings.validation_messages import CUSTOM_ERROR_TYPE as CUSTOM_ERROR_TYPE
from simdist._src.base.settings.validation_messages import describe_unknown_key as describe_unknown_key
from simdist._src.base.user_frames import describe_error


def make_validation_error(title: str, key: str, got: Any, message: str) -> ValidationError:
    """Build a pydantic error for ``key``. When raised inside a validator, pydantic prepends the enclosing keys."""
    error = PydanticCustomError(CUSTOM_ERROR_TYPE, "{message}", {"message": message})
    return ValidationError.from_exception_data(title, [{"type": error, "loc": (key,), "input": got}])


#: What to write in place of a PyTorch object, by its base class.
_WRAPPERS = {
    "torch.nn.modules.module.Module": (
        "wrap an nn.Module as workload=simdist.workloads.ModuleWorkload(model=make_model, loss=loss, "
        "dataset=make_data), with functions at the top level of your file (`simdist init model` writes an example)"
    ),
    "torch.optim.optimizer.Optimizer": (
        "each worker builds its own torch optimizer, so give the class and its arguments, such as "
        "optimizer={'name': 'torch.optim:AdamW', 'lr': 0.001}"
    ),
}


def _suggest_wrapper(value: Any) -> str:
    """Return a clause on how to use a PyTorch class or instance in a scenario, or "" for another value."""
    bases = (
        f"{base.__module__}.{base.__name__}" for base in (value if inspect.isclass(value) else type(value)).__mro__
    )
    return next((f": {_WRAPPERS[base]}" for base in bases if base in _WRAPPERS), "")


def _describe_object(value: Any) -> str:
    return f"an instance of {type(value).__name__}" if _suggest_wrapper(value) else repr(value)


@dataclass(frozen=True)
class ComponentKind:
    """A family of components that a scenario selects by name, such as optimizers or topologies.

    Attributes:
        registry: maps names to classes.
        base: base class of all components in the family.
        package: the package to import to populate the registry.
        key: the field that holds the name.
        default: the name to use if none is given.
        adapt: wraps an imported object that is not a subclass of ``base``. Returns a subclass (the same one on every
            call), or None for an unrelated object. Raises InputError if the object is related but unsupported.
        adapts: description of the objects that ``adapt`` accepts, for error messages.
    """

    registry: Registry[Any]
    base: type[Settings]
    package: str
    key: str = "name"
    default: str | None = None
    adapt: Callable[[Any], type[Settings] | None] | None = None
    adapts: str = ""

    @property
    def title(self) -> str:
        return self.registry.kind

    def load_registry(self) -> Registry[Any]:
        """Return the registry after importing all built-in components."""
        importlib.import_module(self.package)
        return self.registry

    def resolve_class(self, name: Any) -> type[Settings]:
        """Return the class for a registered name, an import path or a class.

        Raises:
            InputError: if the name is unknown, or does not refer to a concrete class of this family.
        """
        try:
            resolved = name if inspect.isclass(name) else self.load_registry().get(name)
        except InputError as error:
            if isinstance(error.__cause__, ImportError):
                raise InputError(f"{error}; expected package.module:Name or file.py:Name") from error
            raise
        if not (inspect.isclass(resolved) and issubclass(resolved, self.base)):
            adapted = self.adapt(resolved) if self.adapt else None
            if adapted is None:
                expected = " or ".join(title for title in (self.base.__name__, self.adapts) if title)
                raise InputError(
                    f"got {name!r} as {self.title}; expected a class derived from {expected}"
                    f"{_suggest_wrapper(resolved)}"
                )
            resolved = adapted
        if inspect.isabstract(resolved):
            missing = ", ".join(sorted(resolved.__abstractmethods__))
            raise InputError(f"got {name!r} as {self.title}, which is abstract; expected it to define {missing}")
        return resolved

    def instantiate(self, value: Any) -> Any:
        """Validate a field value (an instance, a class, a name or a mapping) and return the component instance."""
        if isinstance(value, self.base):
            return value
        if isinstance(value, str | type):
            value = {self.key: value}
        if not isinstance(value, Mapping):
            raise ValueError(
                f"got {_describe_object(value)}; expected the {self.title}'s name, or a section with {self.key!r}"
                f"{_suggest_wrapper(value)}"
            )
        fields = dict(value)
        name = fields.pop(self.key, self.default)
        if name is None:
            known = ", ".join(self.load_registry().names())
            raise make_validation_error(
                self.title, self.key, value, f"got no value; expected the {self.title}'s name: {known}"
            )
        try:
            selected = self.resolve_class(name)
        except InputError as error:
            raise make_validation_error(self.title, self.key, name, describe_error(error)) from error
        fields = {key: item for key, item in fields.items() if item is not None or key not in selected.former}
        for key in fields:
            if key not in selected.model_fields:
                raise make_validation_error(self.title, str(key), fields[key], describe_unknown_key(str(key), selected))
        if selected.model_fields[self.key].is_required():
            fields[self.key] = name if isinstance(name, str) else name.__name__
        return selected.model_validate(fields)

    def name(self, instance: Settings) -> str:
        """Return the registered name or the import path of an instance's class."""
        cls = type(instance)
        if name := self.load_registry().find_name(cls):
            return name
        path = get_import_path(cls)
        if "<locals>" in path:
            raise InputError(
                f"the {self.title} class {cls.__qualname__} is defined inside a function, so a saved scenario could "
                "not import it; expected a class at the top level of its file"
            )
        return path


def to_plain_data(value: Any, kinds: Iterable[ComponentKind]) -> Any:
    """Serialize settings to plain data (dicts, lists, strings, numbers) that validates back to equal settings.

    Rates and times become strings with units if those parse back to exactly the same value.
    """
    if isinstance(value, Settings) and (text := value.as_text()) is not None:
        return text
    if isinstance(value, BaseModel):
        data = {}
        for key, field in type(value).model_fields.items():
            # The enclosing section has filled in such a key, and does so again when the data is validated.
            is_inherited = field.is_required() and key not in value.model_fields_set
            item = None if is_inherited else getattr(value, key)
            data[key] = _format_with_unit(field.metadata, to_plain_data(item, kinds))
        for kind in kinds:
            if isinstance(value, kind.base):
                data[kind.key] = kind.name(value)
        return data
    if isinstance(value, Mapping):
        return {key: to_plain_data(item, kinds) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [to_plain_data(item, kinds) for item in value]
    if isinstance(value, Path):
        return resolve_absolute_path(str(value))
    if inspect.isfunction(value) or inspect.isclass(value):  # an override, such as a method's workload.model
        if "<" in value.__qualname__:
            raise InputError(f"got {value!r}; expected a function or class that is defined at the top level of a file")
        return get_import_path(value)
    if advice := _suggest_wrapper(value):
        raise InputError(f"got {_describe_object(value)}; expected a setting that can be saved{advice}")
    return to_jsonable_python(value)


# Type checkers do not know that an Annotated alias has __metadata__ at run time.
_UNIT_FORMATS = [
    (Rate.__metadata__[0], format_rate, parse_rate),  # type: ignore[attr-defined]
    (DerivedRate.__metadata__[0], format_rate, parse_rate),  # type: ignore[attr-defined]
    (Seconds.__metadata__[0], format_time, parse_time),  # type: ignore[attr-defined]
]


def _format_with_unit(metadata: list[Any], value: Any) -> Any:
    for marker, write, read in _UNIT_FORMATS:
        if isinstance(value, float) and marker in metadata:
            text = write(value)
            with suppress(ValueError):  # rounding can take the text beyond the allowed range
                return text if read(text) == value else value
    return value
