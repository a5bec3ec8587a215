"""Base class of every piece of configuration: frozen, strict, and without surprises.

Optimizers, workloads, topologies and the scenario itself are pydantic models: their fields *are* the
hyper-parameters, so a resolved scenario prints, saves, compares and is checked in one way.
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, TypeAlias, TypeVar

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, ValidationError

from simdist.errors import suggest

T = TypeVar("T")

if TYPE_CHECKING:
    #: a setting that holds a T and is made from more than that, a text with a unit say: type checkers know what comes
    #: out, and take whatever goes in, as pydantic's types cannot tell them what a validator takes
    Taking: TypeAlias = T | Any
else:

    class Taking:
        """Stands for the type inside, which is what pydantic is told."""

        def __class_getitem__(cls, inside: Any) -> Any:
            return inside


class Settings(BaseModel):
    """A frozen settings object that refuses unknown keys, NaN and infinity.

    Attributes:
        former: keys of earlier versions, to what is said to who writes them still. Where a saved scenario has null for
            one, it is passed over.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, validate_default=True)
    former: ClassVar[Mapping[str, str]] = {}
    #: deprecated key to its current name; :class:`simdist.compat.keys.KeyAliases` translates them
    deprecated_keys: ClassVar[Mapping[str, str]] = {}

    def as_text(self) -> str | None:
        """Return how a scenario writes it, where that is one text; None: by its keys."""
        return None


def first_problem(error: ValidationError, settings: type[Settings]) -> str:
    """Return the first thing that is wrong with the settings of a named thing, in one sentence."""
    problem = error.errors()[0]
    key = ".".join(map(str, problem["loc"]))
    if problem["type"] == "extra_forbidden":
        if key in settings.former:
            return settings.former[key]
        known = list(settings.model_fields)
        return f"it has no setting {key!r}; expected one of {', '.join(known) or 'none'}.{suggest(key, known)}"
    message: str = problem["msg"].removeprefix("Value error, ")
    return f"{key}: {message}" if key else message


def _no_text_number(value: Any) -> Any:
    # ``--set optimizer.lr=abc`` should say "expected a number", not try to coerce booleans and dates.
    if isinstance(value, bool):
        raise ValueError(f"got {value!r}; expected a number")
    return value


#: counts, sizes and seeds are kept in 64 bits by files and libraries
LARGEST = 2**64 - 1
#: iterations converge after tens
_MOST_REPEATS = 1000
#: the smallest and the largest normal numbers in single precision
_FLOAT32 = (2.0**-126, 2.0**127)


def _in_64_bits(value: int) -> int:
    if value > LARGEST:
        raise ValueError(f"got a number of {len(str(value))} digits; expected at most {LARGEST}")
    return value


def _above_zero(value: float) -> float:
    # compared, as a whole number may be larger than floating-point numbers are
    if not 0 < value < math.inf:
        raise ValueError(f"got {value!r}; expected a number above zero")
    return value


def _zero_or_more(value: float) -> float:
    if not 0 <= value < math.inf:
        raise ValueError(f"got {value!r}; expected zero or more")
    return value


def _as_float32(value: float) -> float:
    """Refuse what tensors in single precision cannot hold: it would be zero or infinite there."""
    least, most = _FLOAT32
    if value and not least <= value <= most:
        raise ValueError(f"got {value!r}; expected a number from {least:g} to {most:g}, as float32 holds them")
    return value


def _not_endless(value: int) -> int:
    if value > _MOST_REPEATS:
        raise ValueError(f"got {value}; expected at most {_MOST_REPEATS}, as every step waits for them")
    return value


def _at_most_one(value: float) -> float:
    if not 0 <= value <= 1:
        raise ValueError(f"got {value!r}; expected a number from 0 to 1")
    return value


def _not_zero(value: float) -> float:
    if value <= 0:
        raise ValueError(f"got {value!r}; expected a fraction above 0, at most 1, such as 0.25")
    return value


def whole_path(value: str) -> str:
    """Return a path that leads to the same file from every folder.

    >>> whole_path("/a/../b")
    '/b'
    """
    if not value.strip():
        raise ValueError(f"got {value!r}; expected the path of a file")
    try:
        return os.path.realpath(os.path.expanduser(value))  # unlike Path.resolve it takes links in a circle
    except OSError as error:
        raise ValueError(f"got {value!r}, but the working directory is gone; expected a whole path") from error


PositiveInt = Annotated[int, BeforeValidator(_no_text_number), AfterValidator(_above_zero), AfterValidator(_in_64_bits)]
NaturalInt = Annotated[
    int, BeforeValidator(_no_text_number), AfterValidator(_zero_or_more), AfterValidator(_in_64_bits)
]
PositiveFloat = Annotated[
    float, BeforeValidator(_no_text_number), AfterValidator(_above_zero), AfterValidator(_as_float32)
]
NaturalFloat = Annotated[
    float, BeforeValidator(_no_text_number), AfterValidator(_zero_or_more), AfterValidator(_as_float32)
]
Fraction = Annotated[float, BeforeValidator(_no_text_number), AfterValidator(_at_most_one)]
#: how often a computation is repeated within a step, one time after the other
Repeats = Annotated[PositiveInt, AfterValidator(_not_endless)]
#: a share of something, of which there must be some: above 0, at most 1
Share = Annotated[Fraction, AfterValidator(_not_zero), AfterValidator(_as_float32)]
#: a file, relative to the working directory; kept with its whole path, so that a saved scenario works from any folder
AbsolutePath = Annotated[str, AfterValidator(whole_path)]
