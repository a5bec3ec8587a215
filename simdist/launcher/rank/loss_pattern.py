"""Extraction of losses from what a script prints."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, TextIO


class LossReader:
    """A text stream that passes everything on to ``stream``, and reports the numbers that ``pattern`` finds in a line.

    A named group gives the column of that name, where ``loss`` means ``train_loss``. Without named groups, the first
    group is the training loss.
    """

    def __init__(self, stream: TextIO, pattern: str, log: Callable[[Mapping[str, float]], None]) -> None:
        self._stream, self._pattern, self._log, self._line = stream, re.compile(pattern), log, ""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        *lines, self._line = re.split(r"[\r\n]", self._line + text)
        for match in (match for line in lines for match in self._pattern.finditer(line)):
            for name, value in (match.groupdict() or {"loss": match[1]}).items():
                with suppress(TypeError, ValueError):  # the group did not match, or is not a number
                    self._log({"train_loss" if name == "loss" else name: float(value)})
        return self._stream.write(text)
