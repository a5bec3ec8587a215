"""Validation of plain data against a settings class, with errors that name their file."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel, ValidationError

from simdist._src.base.errors import InputError
from simdist._src.base.settings import Settings
from simdist._src.base.settings.validation_messages import describe_problems, iter_subclasses
from simdist._src.base.settings.validation_messages import truncated_repr as truncated_repr


def validate_settings[M: BaseModel](model: type[M], data: Any, where: str = "") -> M:
    """Validate plain data against a settings class, prefixing any error message with the location ``where``.

    Raises:
        InputError: with one line per problem.
    """
    try:
        return model.model_validate(data)
    except ValidationError as error:
        raise InputError(prefix_location(where, format_validation_error(error))) from None


def prefix_location(where: str, message: str) -> str:
    """Prefix a message with a location, which gets its own line if the message has several lines."""
    if not where:
        return message
    return f"{where}: {message}" if "\n" not in message else f"{where}:\n{message}"


def format_validation_error(error: ValidationError) -> str:
    """Return one line per problem, such as ``mesh.shards: got 0; expected a number above zero``."""
    model = next((cls for cls in iter_subclasses(Settings) if cls.__name__ == error.title), None)
    return describe_problems(error, model)
