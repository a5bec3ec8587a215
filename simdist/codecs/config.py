"""A codec as a setting: given as itself or by its name, checked and kept as text."""

from __future__ import annotations

import inspect
from functools import cache
from typing import Annotated, Any

from pydantic import AfterValidator, BeforeValidator

from simdist.codecs.codec import Codec, codec_named, codecs
from simdist.compat.deprecation import warn_caller
from simdist.registry import MAIN, absolute, called
from simdist.settings import Taking


def known_codec(text: str) -> Codec:
    """Return :func:`simdist.codecs.codec_named`, for who asks for every tensor of every worker in every step."""
    # a notebook's cell may have been run again since, with another class of that name
    return _known(text, codecs.get(called("codec", text)[0]) if text.startswith(MAIN) else None)


@cache
def _known(text: str, typed: Any) -> Codec:
    return codec_named(text)


def _as_text(value: Any) -> Any:
    """Return how a scenario writes a codec that is given as itself, or as its class."""
    if inspect.isclass(value) and issubclass(value, Codec):
        value = value()
    return value.as_text() if isinstance(value, Codec) else value


def _absolute(name: str) -> str:
    codec_named(name)
    return absolute(name)


#: ``topk(fraction=0.1)``, ``path/to/file.py:MyCodec``, or a codec itself; an unknown one is refused
CodecName = Annotated[Taking[str], BeforeValidator(_as_text), AfterValidator(_absolute)]


def _remembered(name: str) -> str:
    codec = codec_named(name)
    if codec.memory == "harmful":
        warn_caller(
            f"codec {codec.label!r} makes the error feedback buffer grow without bound, so training is likely to "
            f"diverge; use a contractive codec, such as {codec.name!r} with its defaults"
        )
    return name


#: the codec of a method that remembers errors
RememberedCodec = Annotated[CodecName, AfterValidator(_remembered)]
