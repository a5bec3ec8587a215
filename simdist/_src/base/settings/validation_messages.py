"""Readable messages for pydantic errors, with the dotted key, the given and expected values, and a spelling hint."""

from __future__ import annotations

import inspect
import types
import typing
from collections.abc import Iterator, Sized
from typing import Any

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails, PydanticCustomError

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.url_redaction import redact

#: Pydantic error type for errors whose message is shown to the user unchanged.
CUSTOM_ERROR_TYPE = "simdist_problem"


class SettingsError(InputError, ValidationError):
    """The :class:`InputError` of a constructor. It is also pydantic's error, as for any model."""

    @classmethod
    def convert(cls, error: ValidationError, model: type[BaseModel]) -> SettingsError:
        """Return an error with the problems of ``error``, which arose in validating ``model``."""
        return cls._build(error.title, error.errors(), f"{model.__name__}: {describe_problems(error, model)}")

    @classmethod
    def _build(cls, title: str, problems: list[Any], message: str) -> SettingsError:
        for problem in problems:
            if "url" not in problem:  # Pydantic can rebuild only its own, documented error types by name.
                problem["type"] = PydanticCustomError(problem["type"], problem["msg"], problem.get("ctx"))
        converted: SettingsError = cls.from_exception_data(title, problems)
        converted.args = (redact(message),)
        return converted

    def __reduce__(self) -> tuple[Any, ...]:
        return self._build, (self.title, self.errors(), str(self))

    def __str__(self) -> str:
        return str(self.args[0])

    def __repr__(self) -> str:
        return f"SettingsError({str(self)!r})"

    def with_message(self, message: str) -> InputError:
        return InputError(message)


def describe_unknown_key(key: str, settings: type[BaseModel] | None) -> str:
    """Return the error message for a key that a settings class does not have."""
    if key in (former := getattr(settings, "former", {})):
        return str(former[key])
    known = list(settings.model_fields) if settings else []
    expected = f"one of {', '.join(known)}" if known else "no keys in this section"
    return f"got an unknown key; expected {expected}.{suggest(key, known)}"


def describe_problems(error: ValidationError, model: type[BaseModel] | None) -> str:
    """Return one line per problem, such as ``mesh.shards: got 0; expected a number above zero``."""
    lines = []
    for details in error.errors(include_url=False):
        got, minimum = details["input"], details.get("ctx", {}).get("min_length")
        if details["type"] == "too_short" and minimum and isinstance(got, Sized) and len(got) >= minimum:
            continue  # The errors of the individual items are already reported.
        key = ".".join(_keys(details["loc"]))
        message = _message(model, details)
        # An error that involves several keys has no location and names the key in its message.
        lines.append(f"{key}: {message}" if key else message)
    return "\n".join(dict.fromkeys(lines))


def _message(model: type[BaseModel] | None, found: ErrorDetails) -> str:
    kind, got, context = found["type"], found["input"], found.get("ctx", {})
    if kind == CUSTOM_ERROR_TYPE:
        return str(context["message"])
    if kind == "value_error" and "error" in context:  # a PydanticCustomError of this type has only a message
        return str(context["error"])
    if kind == "extra_forbidden":
        *outer, key = found["loc"]
        return describe_unknown_key(str(key), _model_at(model, outer))
    if kind == "missing":
        return "got no value; this key is required"
    if kind == "literal_error":
        known = [text.strip("'") for text in context["expected"].replace(" or ", ", ").split(", ")]
        return f"got {truncated_repr(got)}; expected one of {', '.join(known)}.{suggest(truncated_repr(got), known)}"
    if kind == "too_short" and "min_length" in context:
        return f"got {truncated_repr(got)}; expected a length of at least {context['min_length']}"
    if kind in _EXPECTED:
        return f"got {truncated_repr(got)}; expected {_EXPECTED[kind]}"
    return f"got {truncated_repr(got)}; {found['msg'][:1].lower()}{found['msg'][1:]}"


def truncated_repr(value: Any) -> str:
    """Return the ``repr`` of a value for an error message, truncated if it is very long.

    >>> truncated_repr("a" * 1000)
    "'aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa..."
    """
    try:
        text = repr(value)
    except ValueError, RecursionError:  # Raised for huge integers and deeply nested lists.
        return f"a very long {type(value).__name__}"
    return text if len(text) <= _MAX_REPR else f"{text[:_TRUNCATED_REPR]}..."


#: A ``repr`` longer than the first number of characters is truncated to the second.
_MAX_REPR, _TRUNCATED_REPR = 200, 80

_EXPECTED = {
    "int_type": "an integer",
    "int_parsing": "an integer",
    "int_from_float": "an integer",
    "float_type": "a number",
    "float_parsing": "a number",
    "finite_number": "a finite number",
    "bool_type": "true or false",
    "bool_parsing": "true or false",
    "string_type": "a string",
    "dict_type": "a section of keys and values",
    "model_type": "a section of keys and values",
    "model_attributes_type": "a section of keys and values",
    "list_type": "a list",
    "tuple_type": "a list",
    "frozen_instance": (
        "no assignment, because settings are immutable: declare the settings of a custom class as fields (`levels: "
        "int = 3`) and do not define __init__"
    ),
}


def iter_subclasses(base: type[BaseModel]) -> Iterator[type[BaseModel]]:
    """Yield the direct and indirect subclasses of ``base``."""
    for subclass in base.__subclasses__():
        yield subclass
        yield from iter_subclasses(subclass)


def _unwrap_model(annotation: Any) -> type[BaseModel] | None:
    """Return the settings class within ``X``, ``X | None``, ``Annotated[X, ...]``, ``tuple[X, ...]`` and the like."""
    if inspect.isclass(annotation) and issubclass(annotation, BaseModel):
        return annotation
    if typing.get_origin(annotation) in _WRAPPER_TYPES:
        return next((model for arg in typing.get_args(annotation) if (model := _unwrap_model(arg))), None)
    return None


_WRAPPER_TYPES = (typing.Annotated, typing.Union, types.UnionType, tuple, list, dict)


def _model_at(model: type[BaseModel] | None, keys: list[int | str]) -> type[BaseModel] | None:
    for key in keys:
        if isinstance(key, int):
            continue  # A list index does not change the model.
        # A section selected by name has the keys of a subclass.
        candidates = (cls for cls in (model, *iter_subclasses(model)) if key in cls.model_fields) if model else iter(())
        model = next(candidates, None)
        if model is None:
            return None
        model = _unwrap_model(model.model_fields[str(key)].annotation)
    return model


def _keys(location: tuple[int | str, ...]) -> list[str]:
    """Return the keys of an error location, without pydantic's markers for union members and dict keys."""
    keys = [str(part) for part in location]
    return [key for key in keys if "[" not in key and "(" not in key]
