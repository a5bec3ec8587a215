"""Base class and validated field types for all configuration.

Optimizers, workloads, topologies and the scenario itself are frozen pydantic models whose fields are the
hyperparameters, so all of them are printed, saved, compared and validated in the same way.
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, TypeAlias, TypeVar

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, TypeAdapter, ValidationError

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.settings.validation_messages import SettingsError

T = TypeVar("T")

if TYPE_CHECKING:
    #: A field that stores a T but accepts other inputs, such as a string with a unit. Pydantic cannot expose a
    #: validator's input type to type checkers, so they accept any input and see a T when the field is read.
    Coerced: TypeAlias = T | Any
else:

    class Coerced:
        """Annotation for a pydantic field that stores a ``T`` but accepts other inputs, such as ``"5ms"`` for a float.

        It only informs type checkers: at run time, ``Coerced[T]`` is ``T``, and a validator does the conversion.
        """

        def __class_getitem__(cls, item: Any) -> Any:
            return item


@dataclass(frozen=True)
class Tunable:
    """Marks a number in an ``Annotated`` type as one that the default grids of a study include.

    Attributes:
        is_decay: whether it is the coefficient of a moving average, as opposed to a learning rate.
    """

    is_decay: bool = False


def is_built_in(component: object) -> bool:
    """Return whether ``component``, a class or an instance, comes from simdist itself rather than from user code."""
    return (component if isinstance(component, type) else type(component)).__module__.startswith("simdist.")


def declares(component: object, flag: str) -> bool:
    """Return whether ``component`` opts in to a capability through the boolean attribute named ``flag``.

    Only built-in classes can inherit the flag. A user's subclass may break the capability, so must set the flag itself.
    """
    return bool(getattr(component, flag)) and (flag in vars(type(component)) or is_built_in(component))


class Settings(BaseModel):
    """Base class of all configuration: a frozen pydantic model. Unknown keys, NaN and infinity raise ``InputError``.

    Attributes:
        former: maps a key that the class does not have to the error message that explains why.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, validate_default=True)
    former: ClassVar[Mapping[str, str]] = {}
    #: Whether a custom method accepts leading dimensions that index workers. If not, the ``stacked`` engine calls it
    #: once per worker.
    supports_stacking: ClassVar[bool] = False

    if not TYPE_CHECKING:  # Type checkers derive each class's signature from its fields.

        def __init__(self, /, **data: Any) -> None:
            try:
                super().__init__(**data)
            except ValidationError as error:
                raise SettingsError.convert(error, type(self)) from None

        # Otherwise pydantic would validate nested sections through this method too.
        __init__.__pydantic_base_init__ = True

    def as_text(self) -> str | None:
        """Return a one-string form of these settings to save in YAML, or None (default) to save them as a mapping."""
        return None


def check_own_name(component: type[Settings], name: str) -> str:
    """Return ``name``, unless a built-in class got another one than its own, which would not change what runs."""
    own = component.model_fields["name"]
    if is_built_in(component) and not own.is_required() and name != own.default:
        raise ValueError(f"got {name!r} where only {component.__name__} can run; expected {own.default!r}")
    return name


def validate_stored_fields(settings: type[Settings], section: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Validate and return ``values``, which were read from the section ``section`` of a saved run's configuration.

    Each value is checked on its own against the same-named field of ``settings``. Raises InputError if one is invalid.
    """
    validated = {}
    for key, value in values.items():
        try:
            validated[key] = _build_field_validator(settings, key).validate_python(value)
        except ValidationError as error:
            raise InputError(f"{section}.{key}: got {value!r} in a stored run. {error.errors()[0]['msg']}") from None
    return validated


@cache
def _build_field_validator(settings: type[Settings], key: str) -> TypeAdapter[Any]:
    return TypeAdapter(settings.model_fields[key].rebuild_annotation())


def describe_first_error(error: ValidationError, settings: type[Settings]) -> str:
    """Return a one-line message for the first problem that pydantic found in the fields of the class ``settings``."""
    problem = error.errors()[0]
    key = ".".join(map(str, problem["loc"]))
    if problem["type"] == "extra_forbidden":
        if key in settings.former:
            return settings.former[key]
        known = list(settings.model_fields)
        return f"unknown setting {key!r}; expected one of {', '.join(known) or 'none'}.{suggest(key, known)}"
    message: str = problem["msg"].removeprefix("Value error, ")
    return f"{key}: {message}" if key else message


def _reject_bool(value: Any) -> Any:
    # Pydantic would otherwise coerce True and False to 1 and 0.
    if isinstance(value, bool):
        raise ValueError(f"got {value!r}; expected a number")
    return value


#: File formats and libraries store counts, sizes and seeds in 64 bits.
MAX_UINT64 = 2**64 - 1
#: Iterative methods converge within tens of iterations.
_MAX_REPEATS = 1000
#: Range of normal float32 magnitudes.
_FLOAT32_RANGE = (2.0**-126, 2.0**127)


def _in_64_bits(value: int) -> int:
    if value > MAX_UINT64:
        raise ValueError(f"got a number of {len(str(value))} digits; expected at most {MAX_UINT64}")
    return value


def check_positive(value: float) -> float:
    """Return ``value`` if it is finite and positive; otherwise raise ValueError."""
    # Use comparisons, because math.isfinite overflows on integers beyond the float range.
    if not 0 < value < math.inf:
        raise ValueError(f"got {value!r}; expected a number above zero")
    return value


def check_non_negative(value: float) -> float:
    """Return ``value`` if it is finite and not negative; otherwise raise ValueError."""
    if not 0 <= value < math.inf:
        raise ValueError(f"got {value!r}; expected zero or more")
    return value


def _in_float32_range(value: float) -> float:
    """Return ``value`` if it is zero or in the range of positive normal float32 numbers; otherwise raise ValueError."""
    least, most = _FLOAT32_RANGE
    if value and not least <= value <= most:
        raise ValueError(f"got {value!r}; expected a number from {least:g} to {most:g}, the range of float32")
    return value


def _within_max_repeats(value: int) -> int:
    if value > _MAX_REPEATS:
        raise ValueError(f"got {value}; expected at most {_MAX_REPEATS}, because the iterations run in every step")
    return value


def _at_most_one(value: float) -> float:
    if not 0 <= value <= 1:
        raise ValueError(f"got {value!r}; expected a number from 0 to 1")
    return value


def _not_zero(value: float) -> float:
    if value <= 0:
        raise ValueError(f"got {value!r}; expected a fraction above 0, at most 1, such as 0.25")
    return value


def resolve_absolute_path(value: str) -> str:
    """Return the absolute form of a path, with ``~`` and symbolic links resolved.

    >>> resolve_absolute_path("/a/../b")
    '/b'
    """
    if not value.strip():
        raise ValueError(f"got {value!r}; expected the path of a file")
    try:
        return os.path.realpath(os.path.expanduser(value))  # Unlike Path.resolve, this tolerates symlink loops.
    except OSError as error:
        raise ValueError(
            f"got {value!r}, but the working directory no longer exists; expected an absolute path"
        ) from error


PositiveInt = Annotated[int, BeforeValidator(_reject_bool), AfterValidator(check_positive), AfterValidator(_in_64_bits)]
NonNegativeInt = Annotated[
    int, BeforeValidator(_reject_bool), AfterValidator(check_non_negative), AfterValidator(_in_64_bits)
]
PositiveFloat = Annotated[
    float, BeforeValidator(_reject_bool), AfterValidator(check_positive), AfterValidator(_in_float32_range)
]
NonNegativeFloat = Annotated[
    float, BeforeValidator(_reject_bool), AfterValidator(check_non_negative), AfterValidator(_in_float32_range)
]
Fraction = Annotated[float, BeforeValidator(_reject_bool), AfterValidator(_at_most_one)]
#: Number of sequential iterations of a computation within one step.
IterationCount = Annotated[PositiveInt, AfterValidator(_within_max_repeats)]
#: A fraction in (0, 1].
PositiveFraction = Annotated[Fraction, AfterValidator(_not_zero), AfterValidator(_in_float32_range)]
#: A file path, stored as an absolute path so that a saved scenario works from any directory.
AbsolutePath = Annotated[str, AfterValidator(resolve_absolute_path)]
