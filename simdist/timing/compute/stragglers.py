"""Stragglers: how much longer than usual each worker computes in a step.

A worker's slowness in a step multiplies the seconds of all that it computes then; sleeps and transfers stay as they
are. It depends on (step, worker) and the settings alone, so that a run and its re-timing see the same stragglers. Where
workers do not run in lock step, a worker's k-th computation takes the place of step k. Workers that are always slower
than others are ``compute.speeds``.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, TypeAlias, TypeVar

import numpy as np
from pydantic import AfterValidator

from simdist.errors import InputError
from simdist.files.csv_reader import Sheet, Sign, read_sheet
from simdist.files.key_matching import fold
from simdist.network.lognormal import lognormal
from simdist.registry import Registry
from simdist.settings import AbsolutePath, Fraction, NaturalFloat, NaturalInt, Settings

#: step (from 1) to the slowness of each worker: 1 is as usual, 2 takes twice as long
Slowness: TypeAlias = "Callable[[int], tuple[float, ...]]"


class Stragglers(Settings, ABC):
    """How workers' speeds vary from step to step.

    Attributes:
        name: name in the registry.
    """

    name: str

    @abstractmethod
    def slowness(self, workers: int) -> Slowness:
        """Return the slowness of so many workers.

        Raises:
            InputError: when a file cannot be read, or does not fit so many workers.
        """

    def input_notes(self) -> tuple[str, ...]:
        """Return messages about the parts of an input file that are ignored."""
        return ()


stragglers: Registry[type[Stragglers]] = Registry("straggler model")


@stragglers.register("lognormal")
class Lognormal(Stragglers):
    """Every worker is faster or slower in every step: independent log-normal slowness of mean one.

    exp(sigma z - sigma^2 / 2) with a standard normal z for each (step, worker). A worker's draws do not depend on how
    many others there are.

    Attributes:
        sigma: standard deviation of the slowness' logarithm; 0: nobody straggles.
        seed: of the draws.
    """

    name: str = "lognormal"
    sigma: NaturalFloat
    seed: NaturalInt = 0

    def slowness(self, workers: int) -> Slowness:
        def at(step: int) -> tuple[float, ...]:
            return tuple(lognormal(np.random.default_rng((self.seed, step)), self.sigma, workers).tolist())

        return at


def _not_faster(value: float) -> float:
    if not 1 <= value < math.inf:
        raise ValueError(f"got {value!r}; expected 1 or more: how many times as long a straggler takes")
    return value


@stragglers.register("occasional")
class Occasional(Stragglers):
    """Now and then a worker is slow: by a factor, with a probability, independently in every step.

    With computing time c a synchronous step of n workers waits for (1 + (factor - 1) (1 - (1 - p)^n)) c on average, as
    one straggler is enough. Gradient coding (Tandon, Lei, Dimakis & Karampatziakis 2017) is about such stragglers.

    Attributes:
        probability: that a worker is slow in a step.
        factor: how many times as long it takes then.
        seed: of the draws. With the same seed, whoever is slow at a probability is slow at all higher ones.
    """

    name: str = "occasional"
    probability: Fraction
    factor: Annotated[NaturalFloat, AfterValidator(_not_faster)]
    seed: NaturalInt = 0

    def slowness(self, workers: int) -> Slowness:
        def at(step: int) -> tuple[float, ...]:
            slow = np.random.default_rng((self.seed, step)).random(workers) < self.probability
            return tuple(np.where(slow, self.factor, 1.0).tolist())

        return at


@stragglers.register("trace")
class Trace(Stragglers):
    """Recorded slowness, from a CSV file with the columns step, worker and slowness (docs/data.md).

    Steps count from 1, workers from 0; a worker without a row for a step is as fast as usual.

    Attributes:
        path: the file.
        repeat: begin again after the last step that the file names; else nobody straggles from there on.
        decimal: what stands before decimals, ``.`` or ``,``, where numbers such as 1.250 do not tell.
    """

    name: str = "trace"
    path: AbsolutePath
    repeat: bool = False
    decimal: Sign | None = None

    def input_notes(self) -> tuple[str, ...]:
        return _read_table(Path(self.path), self.decimal).notes

    def slowness(self, workers: int) -> Slowness:
        recorded: dict[int, dict[int, float]] = {}
        sheet = _read_table(Path(self.path), self.decimal)
        steps = _parse_column(sheet, 0, lambda cell: _whole(cell, 1))
        indices = _parse_column(sheet, 1, lambda cell: _whole(cell, 0))
        factors = _parse_column(sheet, 2, _above_zero)
        for row, (step, worker, factor) in enumerate(zip(steps, indices, factors, strict=True)):
            if worker >= workers:
                raise InputError(
                    f"{sheet.where(row)}: got worker {worker} with {workers} workers; "
                    f"expected worker indices from 0 to {workers - 1}"
                )
            in_step = recorded.setdefault(step, {})
            if worker in in_step:
                raise InputError(
                    f"{sheet.where(row)}: got worker {worker} in step {step} twice; expected one row for each"
                )
            in_step[worker] = factor
        if not recorded:
            raise InputError(f"got {self.path} without a row; {_EXPECTED}")
        period = max(recorded)

        def at(step: int) -> tuple[float, ...]:
            in_step = recorded.get((step - 1) % period + 1 if self.repeat else step, {})
            return tuple(in_step.get(worker, 1.0) for worker in range(workers))

        return at


_COLUMNS = ("step", "worker", "slowness")
_EXPECTED = f"expected a line of headings, {','.join(_COLUMNS)}, and rows such as 3,0,1.5"
_Number = TypeVar("_Number", int, float)


def _read_table(path: Path, decimal: Sign | None) -> Sheet:
    """Return the rows of (step, worker, slowness)."""
    sheet = read_sheet(path, "compute.stragglers", decimal, lambda row: set(map(fold, row)).issuperset(_COLUMNS))
    headings = list(map(fold, sheet.headings))
    if any(headings.count(name) != 1 for name in _COLUMNS):
        got = ", ".join(sheet.headings) or "none (an empty file)"
        raise InputError(f"{sheet.where(0)}: got the columns {got}; {_EXPECTED}")
    return sheet.select([headings.index(name) for name in _COLUMNS], _EXPECTED)


def _parse_column(sheet: Sheet, column: int, parse: Callable[[str], _Number]) -> list[_Number]:
    cells = sheet.numbers(column)
    parsed = {}
    for cell in dict.fromkeys(cells):
        try:
            parsed[cell] = parse(cell)
        except ValueError as error:
            raise InputError(f"{sheet.where(cells.index(cell))}: {_COLUMNS[column]}: got {cell!r}; {error}") from None
    return [parsed[cell] for cell in cells]


def _float_or_nan(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return math.nan


def _whole(text: str, least: int) -> int:
    value = _float_or_nan(text)  # pandas writes 1.0 and numpy.savetxt 1.0e+00.
    if not (value.is_integer() and value >= least):
        raise ValueError(f"expected a whole number from {least} on")
    return int(value)


def _above_zero(text: str) -> float:
    value = _float_or_nan(text)
    if not 0 < value < math.inf:
        raise ValueError("expected a number above zero, such as 1.5 for half as long again")
    return value
