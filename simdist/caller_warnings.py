"""Warnings that point at the user's line, however deep inside simdist or pydantic they arise."""

from __future__ import annotations

import sys
import warnings

_LIBRARIES = ("simdist", "pydantic", "importlib", "contextlib", "functools")


def warn_caller(message: str, category: type[Warning] = UserWarning) -> None:
    """Issue a warning, attributed to the nearest caller outside simdist."""
    frame, level = sys._getframe(), 1
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).partition(".")[0] in _LIBRARIES:
        frame, level = frame.f_back, level + 1
    warnings.warn(message, category, stacklevel=level)


def warn_deprecated(old: str, new: str) -> None:
    """Warn that ``old`` is a deprecated spelling of ``new``."""
    # Python hides DeprecationWarning outside __main__, which includes every file that `simdist run` loads.
    warn_caller(f"{old} is deprecated; use {new}", FutureWarning)
