"""Documentation of each setting (type, unit, default and description), extracted from its settings class.

``simdist list`` and docs/reference.md are both generated from it. Descriptions come from the class docstring: its
``Attributes:`` section or a bulleted list of keys.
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

from simdist._src.base.settings import (
    AbsolutePath,
    Fraction,
    IterationCount,
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    PositiveFraction,
    PositiveInt,
    Settings,
)
from simdist._src.base.settings.units import Bytes, Rate, Seconds, format_rate, format_size, format_time
from simdist._src.runs.scenario.scenario import KINDS
from simdist._src.training.optimizers.base import Decay
from simdist._src.worker.codecs.config import CodecName


class SettingDoc(NamedTuple):
    """The documentation of one setting.

    Attributes:
        name: the key, relative to its section.
        kind: the accepted values and their unit.
        default: the default value in scenario syntax.
        meaning: the description from the docstring.
    """

    name: str
    kind: str
    default: str
    meaning: str


#: Annotated types and their display names. If several match, the last is the most specific.
_ANNOTATED_NAMES: Sequence[tuple[Any, str]] = (
    (PositiveInt, "integer above 0"),
    (NonNegativeInt, "integer, 0 or more"),
    (IterationCount, "integer above 0"),
    (PositiveFloat, "number above 0"),
    (NonNegativeFloat, "number, 0 or more"),
    (Fraction, "0 to 1"),
    (PositiveFraction, "above 0, at most 1"),
    (Decay, "0 to 1"),
    (Rate, "rate, bit/s"),
    (Seconds, "time, s"),
    (Bytes, "size, bytes"),
    (AbsolutePath, "file"),
    (CodecName, "codec"),
)
_BUILTIN_NAMES: Mapping[Any, str] = {bool: "true or false", int: "integer", float: "number", str: "string", Any: "any"}
_FORMATTERS: Mapping[str, Callable[[float], str]] = {
    "rate, bit/s": format_rate,
    "time, s": format_time,
    "size, bytes": format_size,
}


def describe_settings(settings: type[BaseModel]) -> list[SettingDoc]:
    """Return the documentation of a class's settings in field order, with dotted names for nested sections.

    The key that selects the class itself, such as ``name``, is omitted. So are the keys of nested sections whose class
    is selected by such a key.
    """
    selector = next((kind.key for kind in KINDS if issubclass(settings, kind.base)), None)
    hints, meanings = typing.get_type_hints(settings, include_extras=True), _collect_descriptions(settings)
    keys = []
    for name, field in settings.model_fields.items():
        if name == selector:
            continue
        kind = _describe_type(hints[name])
        default = field.get_default(call_default_factory=True, validated_data={})
        text = "required" if default is PydanticUndefined else _format_value(default, kind.removesuffix(" or null"))
        keys.append(SettingDoc(name, kind, text, meanings.get(name, "")))
        if (section := _section_class(hints[name])) is not None:
            keys += [inner._replace(name=f"{name}.{inner.name}") for inner in describe_settings(section)]
    return keys


def _section_class(hint: Any) -> type[BaseModel] | None:
    """Return the settings class of a nested section, or None if there is none or it is selected by name."""
    if inspect.isclass(hint) and issubclass(hint, BaseModel):
        return None if any(issubclass(hint, kind.base) for kind in KINDS) else hint
    return next(filter(None, map(_section_class, typing.get_args(hint))), None)


def _describe_type(hint: Any) -> str:
    """Describe the values that a type accepts.

    >>> _describe_type(PositiveInt | None), _describe_type(Literal["full", "half"]), _describe_type(tuple[Rate, ...])
    ('integer above 0 or null', 'full, half', 'list of: rate, bit/s')
    """
    origin: Any = typing.get_origin(hint)
    args = typing.get_args(hint)
    if origin is Annotated:
        base, metadata = args[0], hint.__metadata__
        matches = [
            words
            for known, words in _ANNOTATED_NAMES
            if base == typing.get_args(known)[0] and metadata[: len(known.__metadata__)] == known.__metadata__
        ]
        return matches[-1] if matches else _describe_type(base)
    if origin in (Union, UnionType):
        words = list(dict.fromkeys(_describe_type(arg) for arg in args if arg is not NoneType))
        return " or ".join([*words, *(["null"] if NoneType in args else [])])
    if origin is Literal:
        return ", ".join(_format_value(arg) for arg in args)
    if origin is tuple:
        return f"list of: {', '.join(dict.fromkeys(_describe_type(arg) for arg in args if arg is not ...))}"
    if origin in (dict, Mapping):
        return f"section with values: {_describe_type(args[1])}"
    if inspect.isclass(hint) and issubclass(hint, BaseModel):
        return "section"
    return _BUILTIN_NAMES.get(hint, "string")


def _format_value(value: Any, kind: str = "") -> str:
    """Format a value on one line in scenario (YAML) syntax.

    >>> _format_value(None), _format_value((0.9, 0.95)), _format_value(1e8, "rate, bit/s"), _format_value({})
    ('null', '[0.9, 0.95]', '100Mbit/s', '{}')
    """
    if value is None or isinstance(value, bool):
        return {None: "null", True: "true", False: "false"}[value]
    if kind in _FORMATTERS and isinstance(value, int | float):
        return _FORMATTERS[kind](value)
    if isinstance(value, Settings):
        given = {
            key: getattr(value, key) for key in type(value).model_fields if key in ("name", *value.model_fields_set)
        }
        return _format_value(given) if given else "section defaults"
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}: {_format_value(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(_format_value, value)) + "]"
    return str(value)


_ATTRIBUTE = re.compile(r"^    (\w[\w, ]*): (.*)$")
_BULLET = re.compile(r"^- ``(\w+)``: (.*)$")


def _collect_descriptions(settings: type) -> dict[str, str]:
    """Collect field descriptions from the docstrings of a class and its bases. Subclasses take precedence."""
    descriptions: dict[str, str] = {}
    for cls in settings.__mro__:
        for key, text in _parse_attributes(inspect.cleandoc(cls.__doc__ or "")).items():
            descriptions.setdefault(key, _to_markdown(text))
    return descriptions


def _to_markdown(text: str) -> str:
    """Convert reStructuredText markup to Markdown, and ``None`` to YAML's ``null``.

    >>> _to_markdown("``a`` or :class:`simdist.B`; None: neither")
    '`a` or `simdist.B`; null: neither'
    """
    return re.sub(r"\bNone\b", "null", convert_markup(text))


def convert_markup(text: str) -> str:
    """Convert reStructuredText literals and roles to Markdown code spans."""
    return re.sub(r":\w+:(`[^`]+`)", r"\1", text.replace("``", "`"))


def _parse_attributes(doc: str) -> dict[str, str]:
    """Parse the documented keys of a docstring, joining each description into one line.

    >>> _parse_attributes("A thing.\\n\\nAttributes:\\n    rank: columns of\\n        both factors.")
    {'rank': 'columns of both factors.'}
    """
    descriptions: dict[str, str] = {}
    current: list[str] = []
    for line in doc.splitlines():
        start = _ATTRIBUTE.match(line) or _BULLET.match(line)
        if start:
            current = [key.strip() for key in start[1].split(",")]
            descriptions.update(dict.fromkeys(current, start[2]))
        elif current and line.startswith("  ") and line.strip():
            descriptions.update({key: f"{descriptions[key]} {line.strip()}" for key in current})
        else:
            current = []
    return descriptions
