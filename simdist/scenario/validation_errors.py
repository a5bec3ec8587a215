"""pydantic's findings as messages for people: the dotted key, what was got, what was expected, the nearest key."""

from __future__ import annotations

import inspect
import types
import typing
from collections.abc import Iterator
from typing import Any, TypeVar

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from simdist.errors import InputError, suggest
from simdist.named_config import PROBLEM, unknown_key
from simdist.settings import Settings

M = TypeVar("M", bound=BaseModel)


def checked(model: type[M], data: Any, where: str = "") -> M:
    """Validate plain data; ``where`` is put in front of the message.

    Raises:
        InputError: with one line per problem.
    """
    try:
        return model.model_validate(data)
    except ValidationError as error:
        raise InputError(prefixed(where, explain(error))) from None


def prefixed(where: str, message: str) -> str:
    """Put a place in front of a message, on a line of its own where there are several."""
    if not where:
        return message
    return f"{where}: {message}" if "\n" not in message else f"{where}:\n{message}"


def explain(error: ValidationError) -> str:
    """Return one line per problem, such as ``mesh.shards: got 0; expected a number above zero``."""
    model = _model_called(error.title)
    lines = []
    for found in error.errors(include_url=False):
        if found["type"] == "too_short" and len(found["input"]) >= found["ctx"]["min_length"]:
            continue  # what is wrong with its items is told already
        key = ".".join(_keys(model, found["loc"]))
        message = _message(model, found)
        # errors about several keys at once name the one to change themselves
        lines.append(f"{key}: {message}" if key else message)
    return "\n".join(dict.fromkeys(lines))


def _message(model: type[BaseModel] | None, found: ErrorDetails) -> str:
    kind, got, context = found["type"], found["input"], found.get("ctx", {})
    if kind == PROBLEM:
        return str(context["message"])
    if kind == "value_error":
        return str(context["error"])
    if kind == "extra_forbidden":
        *outer, key = found["loc"]
        return unknown_key(str(key), _model_at(model, outer))
    if kind == "missing":
        return "got nothing; expected a value, since this key has no default"
    if kind == "literal_error":
        known = [text.strip("'") for text in context["expected"].replace(" or ", ", ").split(", ")]
        return f"got {shown(got)}; expected one of {', '.join(known)}.{suggest(shown(got), known)}"
    if kind == "too_short":
        return f"got {shown(got)}; expected at least {context['min_length']} of them"
    if kind in _EXPECTED:
        return f"got {shown(got)}; expected {_EXPECTED[kind]}"
    return f"got {shown(got)}; {found['msg'][:1].lower()}{found['msg'][1:]}"


def shown(value: Any) -> str:
    """Return a value as a message can hold it: one that is very long by its beginning.

    >>> shown("a" * 1000)
    "'aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa..."
    """
    try:
        text = repr(value)
    except (ValueError, RecursionError):  # whole numbers of thousands of digits, lists of lists of lists
        return f"a very long {type(value).__name__}"
    return text if len(text) <= _LONGEST else f"{text[:_SHOWN]}..."


#: characters of a value from which on only so many of them are shown
_LONGEST, _SHOWN = 200, 80

_EXPECTED = {
    "int_type": "a whole number",
    "int_parsing": "a whole number",
    "int_from_float": "a whole number",
    "float_type": "a number",
    "float_parsing": "a number",
    "finite_number": "a finite number",
    "bool_type": "true or false",
    "bool_parsing": "true or false",
    "string_type": "a text",
    "dict_type": "a section of keys and values",
    "model_type": "a section of keys and values",
    "model_attributes_type": "a section of keys and values",
    "list_type": "a list",
    "tuple_type": "a list",
    "frozen_instance": "no change, as settings are fixed once they are made: a class of your own has its settings as "
    "fields, `levels: int = 3`, and no __init__",
}


def _subclasses(base: type[BaseModel]) -> Iterator[type[BaseModel]]:
    for each in base.__subclasses__():
        yield each
        yield from _subclasses(each)


def _model_called(title: str) -> type[BaseModel] | None:
    return next((each for each in _subclasses(Settings) if each.__name__ == title), None)


def _model_of(annotation: Any) -> type[BaseModel] | None:
    """Return the settings class within ``X``, ``X | None``, ``Annotated[X, ...]``, ``tuple[X, ...]`` and the like."""
    if inspect.isclass(annotation) and issubclass(annotation, BaseModel):
        return annotation
    if typing.get_origin(annotation) in _AROUND:
        return next((found for each in typing.get_args(annotation) if (found := _model_of(each))), None)
    return None


_AROUND = (typing.Annotated, typing.Union, types.UnionType, tuple, list, dict)


def _model_at(model: type[BaseModel] | None, keys: list[int | str]) -> type[BaseModel] | None:
    for key in keys:
        if isinstance(key, int):
            continue  # a place in a list of such things
        # what is chosen by name has keys of its own
        chosen = (each for each in (model, *_subclasses(model)) if key in each.model_fields) if model else iter(())
        model = next(chosen, None)
        if model is None:
            return None
        model = _model_of(model.model_fields[str(key)].annotation)
    return model


def _keys(model: type[BaseModel] | None, location: tuple[int | str, ...]) -> list[str]:
    """Return the keys of an error's place, without pydantic's own marks for unions and dictionary keys."""
    keys = [str(part) for part in location]
    return [key for key in keys if "[" not in key and "(" not in key]
