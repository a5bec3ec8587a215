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
        self._shown: list[str] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        *lines, self._line = re.split(r"[\r\n]", self._line + text)
        matches = [match for line in lines for match in self._pattern.finditer(line)]
        if text.startswith("\r") and self._line:
            # A progress bar's line ends only when it is redrawn, a step later, and redrawing repeats old numbers.
            shown, self._line = list(self._pattern.finditer(self._line)), ""
            matches += [match for match in shown if match[0] not in self._shown]
            self._shown = [match[0] for match in shown] or self._shown
        for match in matches:
            for name, value in (match.groupdict() or {"loss": match[1]}).items():
                with suppress(TypeError, ValueError):  # the group did not match, or is not a number
                    self._log({"train_loss" if name == "loss" else name: float(value)})
        return self._stream.write(text)
