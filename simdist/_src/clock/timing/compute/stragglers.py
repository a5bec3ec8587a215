"""Straggler models: per-step slowdown factors for each worker.

A worker's slowdown factor multiplies all of its compute time in a step; sleeps and transfers are unaffected. The factor
depends only on the step, the worker and the settings, so re-simulating a run under another network gives the same
stragglers. Where results depend on timing, a worker's k-th computation counts as step k, or its k-th training step if
the schedule sets ``straggles_by_step``. Use ``compute.speeds`` for workers that are always slower.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from statistics import fmean
from typing import Annotated, NamedTuple, TypeAlias

import numpy as np
from pydantic import AfterValidator

from simdist._src.base.errors import InputError
from simdist._src.base.files.csv_reader import CsvTable, DecimalSeparator, read_csv_table
from simdist._src.base.files.key_matching import normalize_key
from simdist._src.base.settings import AbsolutePath, Fraction, NonNegativeFloat, NonNegativeInt, Settings
from simdist._src.base.settings.registry import Registry
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.lognormal import lognormal

#: Maps a step (from 1) to each worker's slowdown factor: 1 is normal speed, 2 takes twice as long.
SlownessFn: TypeAlias = "Callable[[int], tuple[float, ...]]"
#: The slowdown factors of some steps, and weights with which their delays sum to the mean delay of all steps.
WeightedSteps: TypeAlias = "tuple[tuple[tuple[float, ...], float], ...]"

#: The steps from which the severity of random stragglers is estimated. A prime shares no factor with a period.
_SURVEYED_STEPS = 2039
#: A survey of rare stragglers holds about so many.
_SURVEYED_STRAGGLERS = 8
#: A survey covers at most so many first steps of a trace.
_MAX_SURVEYED_TRACE = 2**20


class Survey(NamedTuple):
    """Steps that stand for all steps of a straggler model. A step's *severity* is its largest ``|factor - 1|``.

    Attributes:
        severities: that of each step of ``slowness``; shape [steps].
        mean, error: the model's mean severity, and its relative uncertainty.
    """

    slowness: SlownessFn
    severities: Floats
    mean: float
    error: float = 0.0

    def draw(self, fraction: float, steps: int, periods: range) -> tuple[Stragglers, float]:
        """Return consecutive steps, and the ratio of the mean severity to theirs in ``periods`` of so many ``steps``.

        A uniform ``fraction`` selects them in proportion to that severity. The survey's last step leads to its first.
        """
        count = len(self.severities)
        totals = np.append(0.0, np.cumsum(self.severities))
        starts = np.arange(count) * steps % count
        laps, stops = divmod(starts + len(periods) * steps, count)
        sums = laps * totals[-1] + totals[stops] - totals[starts]
        index = np.searchsorted(np.cumsum(sums), fraction * sums.sum(), side="right")
        offset = int(starts[index]) - periods.start * steps - 1
        drawn = _DrawnStragglers(at=lambda step: self.slowness((offset + step) % count + 1))
        return drawn, self.mean * len(periods) * steps / sums[index]

    def select_steps(self, count: int) -> WeightedSteps:
        """Return at most ``count`` steps that stand for all those with a straggler.

        The slowest worker decides most of a step's delay. The steps are thus sorted by its factor and divided into
        groups of equal total severity, and each group gives the step that is nearest to its mean.
        """
        indices = np.flatnonzero(self.severities)
        if not len(indices):
            return ()
        largest = np.array([max(self.slowness(index + 1)) for index in indices.tolist()])
        order = np.argsort(largest, kind="stable")
        totals = np.cumsum(self.severities[indices[order]])
        selected = []
        for group in filter(len, np.split(order, np.searchsorted(totals, np.arange(1, count) / count * totals[-1]))):
            nearest = group[np.abs(largest[group] - math.fsum(largest[group]) / len(group)).argmin()]
            selected.append((self.slowness(int(indices[nearest]) + 1), self.mean * len(group) / float(totals[-1])))
        return tuple(selected)


class Stragglers(Settings, ABC):
    """Base class for models of step-to-step variation in worker speed.

    Attributes:
        name: name of the straggler model.
    """

    name: str

    @abstractmethod
    def slowness(self, workers: int) -> SlownessFn:
        """Return a function that maps a step to the slowdown factors of ``workers`` workers.

        Raises:
            InputError: if an input file is unreadable or does not match the number of workers.
        """

    def input_notes(self) -> tuple[str, ...]:
        """Return messages about the parts of an input file that are ignored."""
        return ()

    def average_factors(self, workers: int) -> float:
        """Return the mean slowdown factor over workers and steps."""
        return fmean(map(fmean, map(self.slowness(workers), range(1, _SURVEYED_STEPS + 1))))

    def survey(self, workers: int) -> Survey:
        """Return the steps from which a plan draws its stragglers."""
        at = self.slowness(workers)
        severities = np.array(
            [max(max(factors) - 1, 1 - min(factors)) for factors in map(at, range(1, _SURVEYED_STEPS + 1))]
        )
        mean = float(severities.mean())
        return Survey(at, severities, mean, 2 * float(severities.std()) / math.sqrt(_SURVEYED_STEPS) / (mean or 1.0))


class _DrawnStragglers(Stragglers):
    name: str = "drawn"
    at: Callable[[int], tuple[float, ...]]

    def slowness(self, workers: int) -> SlownessFn:
        return self.at


stragglers: Registry[type[Stragglers]] = Registry("straggler model")


@stragglers.register("lognormal")
class Lognormal(Stragglers):
    """Independent log-normal slowdown with mean 1 for every worker and step.

    The factor is exp(sigma z - sigma^2 / 2), with a standard normal z for each (step, worker). A worker's samples do
    not depend on the number of workers.

    Attributes:
        sigma: standard deviation of the logarithm of the slowdown factor; 0 disables straggling.
        seed: random seed.
    """

    name: str = "lognormal"
    sigma: NonNegativeFloat
    seed: NonNegativeInt = 0

    def slowness(self, workers: int) -> SlownessFn:
        def at(step: int) -> tuple[float, ...]:
            return tuple(lognormal(np.random.default_rng((self.seed, step)), self.sigma, workers).tolist())

        return at

    def average_factors(self, workers: int) -> float:
        return 1.0


def _check_factor(value: float) -> float:
    if not 1 <= value < math.inf:
        raise ValueError(f"got {value!r}; expected a slowdown factor of 1 or more")
    return value


@stragglers.register("occasional")
class Occasional(Stragglers):
    """Fixed slowdown that hits each worker independently in each step with a given probability.

    With compute time c and probability p, a synchronous step of n workers takes (1 + (factor - 1) (1 - (1 - p)^n)) c on
    average, because one straggler delays all workers. Gradient coding (Tandon, Lei, Dimakis & Karampatziakis 2017)
    addresses this kind of straggler.

    Attributes:
        probability: probability that a worker is slow in a step.
        factor: multiplier on the compute time of a slow worker.
        seed: random seed. For a fixed seed, a worker that is slow in a step stays slow at any higher probability.
    """

    name: str = "occasional"
    probability: Fraction
    factor: Annotated[NonNegativeFloat, AfterValidator(_check_factor)]
    seed: NonNegativeInt = 0

    def slowness(self, workers: int) -> SlownessFn:
        def at(step: int) -> tuple[float, ...]:
            slow = np.random.default_rng((self.seed, step)).random(workers) < self.probability
            return tuple(np.where(slow, self.factor, 1.0).tolist())

        return at

    def average_factors(self, workers: int) -> float:
        return 1 + self.probability * (self.factor - 1)

    def survey(self, workers: int) -> Survey:
        least = _SURVEYED_STRAGGLERS / (_SURVEYED_STEPS * workers) if self.probability else 0.0
        frequent = self.model_copy(update={"probability": max(self.probability, least)})
        mean = (self.factor - 1) * (1 - math.prod([1 - self.probability] * workers))
        return Stragglers.survey(frequent, workers)._replace(mean=mean, error=0.0)


def sample_steps(model: Stragglers, workers: int, count: int) -> WeightedSteps:
    """Return :meth:`Survey.select_steps` of a model. Files and users' code may change, so theirs are not cached."""
    sample = _sample_steps if type(model) in (Lognormal, Occasional) else _sample_steps.__wrapped__
    return sample(model, workers, count)


@lru_cache(maxsize=16)
def _sample_steps(model: Stragglers, workers: int, count: int) -> WeightedSteps:
    return model.survey(workers).select_steps(count)


@stragglers.register("trace")
class StragglerTrace(Stragglers):
    """Recorded slowdown factors from a CSV file with the columns step, worker and slowness (docs/data.md).

    Steps count from 1 and workers from 0. A worker without a row for a step runs at normal speed.

    Attributes:
        path: path of the CSV file.
        repeat: restart the trace after its last step; otherwise all later steps run at normal speed.
        decimal: decimal separator, ``.`` or ``,``, for files in which values such as 1.250 are ambiguous.
    """

    name: str = "trace"
    path: AbsolutePath
    repeat: bool = False
    decimal: DecimalSeparator | None = None

    def input_notes(self) -> tuple[str, ...]:
        return _read_table(Path(self.path), self.decimal).notes

    def slowness(self, workers: int) -> SlownessFn:
        recorded = self._read_steps(workers)
        period = max(recorded)

        def at(step: int) -> tuple[float, ...]:
            in_step = recorded.get((step - 1) % period + 1 if self.repeat else step, {})
            return tuple(in_step.get(worker, 1.0) for worker in range(workers))

        return at

    def average_factors(self, workers: int) -> float:
        recorded = self._read_steps(workers)
        excess = math.fsum(factor - 1 for in_step in recorded.values() for factor in in_step.values())
        return 1 + excess / (workers * max(recorded))

    def survey(self, workers: int) -> Survey:
        recorded = self._read_steps(workers)
        severities = np.zeros(min(max(recorded), _MAX_SURVEYED_TRACE))
        for step in filter(len(severities).__ge__, recorded):
            severities[step - 1] = max(abs(factor - 1) for factor in recorded[step].values())
        return Survey(self.slowness(workers), severities, float(severities.mean()))

    def _read_steps(self, workers: int) -> dict[int, dict[int, float]]:
        """Return the recorded factors by step and worker."""
        recorded: dict[int, dict[int, float]] = {}
        sheet = _read_table(Path(self.path), self.decimal)
        steps = _parse_column(sheet, 0, lambda cell: _parse_integer(cell, 1))
        indices = _parse_column(sheet, 1, lambda cell: _parse_integer(cell, 0))
        factors = _parse_column(sheet, 2, _parse_positive)
        for row, (step, worker, factor) in enumerate(zip(steps, indices, factors, strict=True)):
            if worker >= workers:
                raise InputError(
                    f"{sheet.locate_row(row)}: got worker {worker} with {workers} workers; "
                    f"expected worker indices from 0 to {workers - 1}"
                )
            in_step = recorded.setdefault(step, {})
            if worker in in_step:
                raise InputError(
                    f"{sheet.locate_row(row)}: got worker {worker} in step {step} twice; expected one row for each"
                )
            in_step[worker] = factor
        if not recorded:
            raise InputError(f"got {self.path} without data rows; {_EXPECTED}")
        return recorded


_COLUMNS = ("step", "worker", "slowness")
_EXPECTED = f"expected the header {','.join(_COLUMNS)} and rows such as 3,0,1.5"


def _read_table(path: Path, decimal: DecimalSeparator | None) -> CsvTable:
    """Read the step, worker and slowness columns of a trace file."""
    sheet = read_csv_table(
        path, "compute.stragglers", decimal, lambda row: set(map(normalize_key, row)).issuperset(_COLUMNS)
    )
    headings = list(map(normalize_key, sheet.headings))
    if any(headings.count(name) != 1 for name in _COLUMNS):
        got = ", ".join(sheet.headings) or "none (an empty file)"
        raise InputError(f"{sheet.locate_row(0)}: got the columns {got}; {_EXPECTED}")
    return sheet.select([headings.index(name) for name in _COLUMNS], _EXPECTED)


def _parse_column[Number: (int, float)](sheet: CsvTable, column: int, parse: Callable[[str], Number]) -> list[Number]:
    cells = sheet.normalize_column(column)
    parsed = {}
    for cell in dict.fromkeys(cells):
        try:
            parsed[cell] = parse(cell)
        except ValueError as error:
            raise InputError(
                f"{sheet.locate_row(cells.index(cell))}: {_COLUMNS[column]}: got {cell!r}; {error}"
            ) from None
    return [parsed[cell] for cell in cells]


def _float_or_nan(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return math.nan


def _parse_integer(text: str, least: int) -> int:
    value = _float_or_nan(text)  # pandas writes 1.0 and numpy.savetxt 1.0e+00.
    if not (value.is_integer() and value >= least):
        raise ValueError(f"expected an integer of at least {least}")
    return int(value)


def _parse_positive(text: str) -> float:
    value = _float_or_nan(text)
    if not 0 < value < math.inf:
        raise ValueError("expected a positive number, such as 1.5 for 50% longer")
    return value
