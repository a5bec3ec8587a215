"""What every setting is, from the class that has it: type in words, unit, default, and what it changes.

``simdist list NAME`` and docs/reference.md show the same. What a setting changes stands in the docstring of its class,
under ``Attributes:`` or in a list of keys.
"""

from __future__ import annotations

import inspect
import re
import typing
from collections.abc import Callable, Mapping, Sequence
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union

from pydantic import BaseModel
from pydantic_core import PydanticUndefined

from simdist.codecs.config import CodecName
from simdist.optimizers.base import Decay
from simdist.scenario.scenario import KINDS
from simdist.settings import (
    AbsolutePath,
    Fraction,
    NaturalFloat,
    NaturalInt,
    PositiveFloat,
    PositiveInt,
    Repeats,
    Settings,
    Share,
)
from simdist.units import Bytes, Rate, Seconds, format_rate, format_size, format_time


class Key(NamedTuple):
    """A setting, in words.

    Attributes:
        name: as it stands in a scenario, below its section.
        kind: what values it takes, with their unit.
        default: as a scenario would write it.
        meaning: what it changes.
    """

    name: str
    kind: str
    default: str
    meaning: str


#: annotated types with what people call them; later ones are narrower
_KINDS: Sequence[tuple[Any, str]] = (
    (PositiveInt, "whole number above 0"),
    (NaturalInt, "whole number, 0 or more"),
    (Repeats, "whole number above 0"),
    (PositiveFloat, "number above 0"),
    (NaturalFloat, "number, 0 or more"),
    (Fraction, "0 to 1"),
    (Share, "above 0, at most 1"),
    (Decay, "0 to 1"),
    (Rate, "rate, bit/s"),
    (Seconds, "time, s"),
    (Bytes, "size, bytes"),
    (AbsolutePath, "file"),
    (CodecName, "codec"),
)
_PLAIN: Mapping[Any, str] = {bool: "true or false", int: "whole number", float: "number", str: "text", Any: "any"}
_WRITTEN: Mapping[str, Callable[[float], str]] = {
    "rate, bit/s": format_rate,
    "time, s": format_time,
    "size, bytes": format_size,
}


def keys_of(settings: type[BaseModel]) -> list[Key]:
    """Return what the settings of a class are, in their order; those of sections within have dotted names.

    What names the class itself is left out, and so are the settings of what is chosen by name: there are several.
    """
    chosen_by = next((kind.key for kind in KINDS if issubclass(settings, kind.base)), None)
    hints, meanings = typing.get_type_hints(settings, include_extras=True), _meanings(settings)
    found = []
    for name, field in settings.model_fields.items():
        if name == chosen_by:
            continue
        kind = _kind(hints[name])
        default = field.get_default(call_default_factory=True, validated_data={})
        text = "has to be given" if default is PydanticUndefined else _text(default, kind.removesuffix(" or null"))
        found.append(Key(name, kind, text, meanings.get(name, "")))
        if (section := _section(hints[name])) is not None:
            found += [inner._replace(name=f"{name}.{inner.name}") for inner in keys_of(section)]
    return found


def _section(hint: Any) -> type[BaseModel] | None:
    """Return the class whose keys a setting has, where it can be one class only."""
    if inspect.isclass(hint) and issubclass(hint, BaseModel):
        return None if any(issubclass(hint, kind.base) for kind in KINDS) else hint
    return next(filter(None, map(_section, typing.get_args(hint))), None)


def _kind(hint: Any) -> str:
    """Say what values a type takes.

    >>> _kind(PositiveInt | None), _kind(Literal["full", "half"]), _kind(tuple[Rate, ...])
    ('whole number above 0 or null', 'full, half', 'list of: rate, bit/s')
    """
    origin: Any = typing.get_origin(hint)
    inside = typing.get_args(hint)
    if origin is Annotated:
        base, own = inside[0], hint.__metadata__
        fitting = [
            words
            for known, words in _KINDS
            if base == typing.get_args(known)[0] and own[: len(known.__metadata__)] == known.__metadata__
        ]
        return fitting[-1] if fitting else _kind(base)
    if origin in (Union, UnionType):
        words = list(dict.fromkeys(_kind(one) for one in inside if one is not NoneType))
        return " or ".join([*words, *(["null"] if NoneType in inside else [])])
    if origin is Literal:
        return ", ".join(_text(one) for one in inside)
    if origin is tuple:
        return f"list of: {', '.join(dict.fromkeys(_kind(one) for one in inside if one is not ...))}"
    if origin in (dict, Mapping):
        return f"section, each value: {_kind(inside[1])}"
    if inspect.isclass(hint) and issubclass(hint, BaseModel):
        return "section"
    return _PLAIN.get(hint, "text")


def _text(value: Any, kind: str = "") -> str:
    """Write a value as a scenario does, in one line.

    >>> _text(None), _text((0.9, 0.95)), _text(1e8, "rate, bit/s"), _text({})
    ('null', '[0.9, 0.95]', '100Mbit/s', '{}')
    """
    if value is None or isinstance(value, bool):
        return {None: "null", True: "true", False: "false"}[value]
    if kind in _WRITTEN and isinstance(value, int | float):
        return _WRITTEN[kind](value)
    if isinstance(value, Settings):
        given = {
            key: getattr(value, key) for key in type(value).model_fields if key in ("name", *value.model_fields_set)
        }
        return _text(given) if given else "its defaults"
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}: {_text(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(_text, value)) + "]"
    return str(value)


_ATTRIBUTE = re.compile(r"^    (\w[\w, ]*): (.*)$")
_BULLET = re.compile(r"^- ``(\w+)``: (.*)$")


def _meanings(settings: type) -> dict[str, str]:
    """Return what docstrings say of a class' settings: its own first, then those that it derives from."""
    found: dict[str, str] = {}
    for one in settings.__mro__:
        for key, text in _described(inspect.cleandoc(one.__doc__ or "")).items():
            found.setdefault(key, _plainly(text))
    return found


def _plainly(text: str) -> str:
    """Write a docstring's marks as Markdown and terminals have them, and Python's None as YAML does.

    >>> _plainly("``a`` or :class:`simdist.B`; None: neither")
    '`a` or `simdist.B`; null: neither'
    """
    return re.sub(r"\bNone\b", "null", re.sub(r":\w+:(`[^`]+`)", r"\1", text.replace("``", "`")))


def _described(doc: str) -> dict[str, str]:
    """Read the keys of a docstring, each with its text in one line.

    >>> _described("A thing.\\n\\nAttributes:\\n    rank: columns of\\n        both factors.")
    {'rank': 'columns of both factors.'}
    """
    found: dict[str, str] = {}
    now: list[str] = []
    for line in doc.splitlines():
        start = _ATTRIBUTE.match(line) or _BULLET.match(line)
        if start:
            now = [key.strip() for key in start[1].split(",")]
            found.update(dict.fromkeys(now, start[2]))
        elif now and line.startswith("  ") and line.strip():
            found.update({key: f"{found[key]} {line.strip()}" for key in now})
        else:
            now = []
    return found
