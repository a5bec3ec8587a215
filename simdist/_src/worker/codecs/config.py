"""Types for config fields that hold a codec. They accept a codec or its name and store a validated string."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from functools import cache
from typing import Annotated, Any, get_args

from pydantic import AfterValidator, BaseModel, BeforeValidator

from simdist._src.base.errors import InputError, warn_caller
from simdist._src.base.settings import Coerced, is_built_in
from simdist._src.base.settings.registry import MAIN, parse_call, to_absolute_import_path
from simdist._src.worker.codecs.codec import Codec, codec_named, codecs
from simdist._src.worker.codecs.variable_length import VariableLengthCodec


def get_cached_codec(text: str) -> Codec:
    """Return the codec for a string such as ``int8(bucket=256)``, cached to avoid parsing it at every step."""
    # Key the cache by class too, because rerunning a notebook cell redefines the class under the same name.
    return _cached_codec(text, codecs.get(parse_call("codec", text)[0]) if text.startswith(MAIN) else None)


@cache
def _cached_codec(text: str, typed: Any) -> Codec:
    return codec_named(text)


def _as_text(value: Any) -> Any:
    """Convert a codec instance or class to a string such as ``int8(bucket=256)``; return other values unchanged."""
    if inspect.isclass(value) and issubclass(value, Codec):
        value = value()
    return value.as_text() if isinstance(value, Codec) else value


def _absolute(name: str) -> str:
    codec_named(name)
    return to_absolute_import_path(name)


#: A codec setting: ``topk(fraction=0.1)``, ``path/to/file.py:MyCodec`` or an instance. Unknown codecs are rejected.
CodecName = Annotated[Coerced[str], BeforeValidator(_as_text), AfterValidator(_absolute)]


def warn_if_residual_diverges(name: str) -> str:
    """Warn if the codec does not suit error feedback, and return its name."""
    codec = codec_named(name)
    if codec.memory == "harmful":
        warn_caller(
            f"codec {codec.label!r} makes the error feedback buffer grow without bound, so training is likely to "
            f"diverge; use a contractive codec, such as {codec.name!r} with its defaults"
        )
    return name


#: A codec setting for a method with error feedback. Warns if the codec makes the residual diverge.
ErrorFeedbackCodec = Annotated[CodecName, AfterValidator(warn_if_residual_diverges)]


def iter_codec_settings(settings: BaseModel, key: str) -> Iterator[tuple[str, str]]:
    """Yield the dotted key and value of each :data:`CodecName` field that is set in the section ``key`` or below it."""
    for name, value in vars(settings).items():
        if isinstance(value, BaseModel):
            yield from iter_codec_settings(value, f"{key}.{name}")
        elif isinstance(value, dict):
            for group, part in value.items():
                if isinstance(part, BaseModel):
                    yield from iter_codec_settings(part, f"{key}.{name}.{group}")
        elif isinstance(value, str) and name in _list_codec_fields(type(settings)):
            yield f"{key}.{name}", value


def has_user_code(value: Any) -> bool:
    """Return whether ``value`` has settings of a user's class, such as a codec inside a built-in compressor."""
    if isinstance(value, BaseModel):
        named = [get_cached_codec(text) for _, text in iter_codec_settings(value, "")]
        return not is_built_in(value) or has_user_code([*named, *(part for _, part in value)])
    parts = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else ()
    return any(map(has_user_code, parts))


def select_codecs(settings: BaseModel, name: str, role: str) -> dict[str, str]:
    """Return the :data:`CodecName` fields that :meth:`Codec.select_for` changes for a parameter."""
    changed = {}
    for key in _list_codec_fields(type(settings)):
        if isinstance(text := getattr(settings, key), str):
            codec = get_cached_codec(text)
            selected = codec.select_for(name, role)
            # The scenario chooses its engine by the codecs that it names.
            hides_sizes = isinstance(selected, VariableLengthCodec) and not isinstance(codec, VariableLengthCodec)
            if not isinstance(selected, Codec) or hides_sizes:
                raise InputError(f"{codec.name}.select_for: got {selected!r}; expected a codec of fixed size")
            if selected is not codec:
                changed[key] = selected.as_text()
    return changed


@cache
def _list_codec_fields(settings: type[BaseModel]) -> frozenset[str]:
    def names_codec(hint: Any) -> bool:
        return hint.func is _absolute if isinstance(hint, AfterValidator) else any(map(names_codec, get_args(hint)))

    fields = settings.model_fields.items()
    return frozenset(name for name, field in fields if any(map(names_codec, (field.annotation, *field.metadata))))
