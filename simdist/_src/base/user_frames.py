"""The place in the user's code at which an exception arose, for messages that show no traceback."""

from __future__ import annotations

import linecache
import os
import sys
import traceback
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from types import FrameType

from pydantic import ValidationError

from simdist._src.base.errors import ProgramError, SimdistError
from simdist._src.base.files.sibling_imports import USER_MODULE_PREFIX
from simdist._src.base.settings import Settings
from simdist._src.base.settings.validation_messages import iter_subclasses

#: Starts the line of a message that gives the location.
LOCATION_PREFIX = "\n  at "
_LIBRARIES = {"simdist", "torch", *sys.stdlib_module_names}


def add_location(message: str, error: BaseException) -> str:
    """Append the user's file, line, class and statement that caused ``error``, unless ``message`` has them.

    The innermost line of user code is given, followed by the method that led there if that line is in a function.
    """
    frames = _list_user_frames(error)
    if not frames or LOCATION_PREFIX in message:
        return message
    frame, line = frames[-1]
    if f"{Path(frame.f_code.co_filename).name}, line {line}" in message:
        return message
    statement = linecache.getline(frame.f_code.co_filename, line).strip()
    text = f"{message}{LOCATION_PREFIX}{_describe_frame(frame, line)}{f': {statement}' if statement else ''}"
    methods = [frame for frame in frames if _find_class(frame[0])]
    return f"{text}\n  called from {_describe_frame(*methods[-1])}" if methods and not _find_class(frame) else text


def describe_error(error: BaseException) -> str:
    """Return an exception's message and location, with its type unless it is a simdist error."""
    return add_location(str(error) if isinstance(error, SimdistError) else f"{type(error).__name__}: {error}", error)


def is_from_user_code(error: BaseException) -> bool:
    """Return whether ``error`` or one of its causes passed through the user's code."""
    return bool(_list_user_frames(error))


def _list_user_frames(error: BaseException) -> list[tuple[FrameType, int]]:
    """Return the user's frames, outermost first, of the deepest cause that has any."""
    chain = [error]
    while (cause := _find_cause(chain[-1])) is not None and cause not in chain:
        chain.append(cause)
    # An installed package counts as the user's if it defines a method.
    packages = {cls.__module__.partition(".")[0] for cls in iter_subclasses(Settings)}
    for link in reversed(chain):
        # Other simdist errors are raised on purpose, and name a setting.
        if isinstance(link, ProgramError) or not isinstance(link, SimdistError):
            frames = [pair for pair in traceback.walk_tb(link.__traceback__) if _is_user_frame(pair[0], packages)]
            if frames:
                return frames
    return []


def _find_cause(error: BaseException) -> BaseException | None:
    """Return an exception's cause, also if it was raised in a validator and so became data of pydantic's error."""
    if isinstance(error, ValidationError):
        causes = (problem.get("ctx", {}).get("error") for problem in error.errors())
        return next((cause for cause in causes if isinstance(cause, BaseException)), None)
    return (
        error.__context__ if isinstance(error.__context__, ValidationError) and not error.__cause__ else error.__cause__
    )


def _is_user_frame(frame: FrameType, packages: set[str]) -> bool:
    return frame.f_code.co_filename != "<string>" and is_user_module(frame.f_globals, packages)


def is_user_module(names: Mapping[str, object], packages: Collection[str] = ()) -> bool:
    """Return whether the module with these globals is the user's own, or belongs to one of ``packages``."""
    package = str(names.get("__name__", "")).partition(".")[0]
    if package in _LIBRARIES:
        return False
    if package in packages or package.startswith((USER_MODULE_PREFIX, "__main__")):
        return True
    file = names.get("__file__")
    return bool(file) and {"site-packages", "dist-packages"}.isdisjoint(Path(str(file)).parts)


def _find_class(frame: FrameType) -> str:
    """Return the name of the class of a method's ``self``, or "" for a function."""
    is_method = frame.f_code.co_varnames[:1] == ("self",) and "self" in frame.f_locals
    return type(frame.f_locals["self"]).__name__ if is_method else ""


def _describe_frame(frame: FrameType, line: int) -> str:
    file = frame.f_code.co_filename
    with suppress(OSError):  # The working directory may be gone.
        file = file.removeprefix(os.getcwd() + os.sep)
    return f"{file}, line {line}, in {'.'.join(filter(None, (_find_class(frame), frame.f_code.co_name)))}"
