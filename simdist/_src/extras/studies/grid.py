"""The tuning grid of one hyperparameter, which grows when the best value lies at its edge."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from simdist._src.base.errors import InputError

#: Values from here to 1 may be fractions such as a momentum, whose grid is geometric in ``1 - value``.
_NEAR_ONE = 0.5


@dataclass(frozen=True)
class TuningGrid:
    """Candidate values for one key: sorted numbers that can be extended geometrically, or a fixed set of categories.

    Attributes:
        values: the initial values.
        fits: returns whether a value is valid for the key.
    """

    values: tuple[Any, ...]
    fits: Callable[[Any], bool]

    @classmethod
    def from_values(cls, key: str, values: Sequence[Any], fits: Callable[[Any], bool]) -> TuningGrid:
        """Build a grid from the given values, dropping duplicates and sorting numbers.

        Raises:
            InputError: if there are fewer than two values, or a numeric grid has a negative value or fewer than two
                positive ones.
        """
        unique = [value for index, value in enumerate(values) if value not in values[:index]]
        if len(unique) < 2:
            raise InputError(f"{key}: got {list(values)}; expected at least two values to choose from")
        if not all(map(_is_number, unique)):
            return cls(tuple(unique), fits)
        if min(unique) < 0 or sum(value > 0 for value in unique) < 2:
            raise InputError(
                f"{key}: got {unique}; expected no negative values and at least two positive ones, whose ratio is used "
                "to extend the grid"
            )
        return cls(tuple(sorted(unique)), fits)

    @property
    def is_numeric(self) -> bool:
        """Whether the values are numeric, so that the grid can be extended."""
        return _is_number(self.values[0]) and _is_number(self.values[-1])

    def center_on(self, start: Any) -> TuningGrid:
        """Return the grid of a search that begins at ``start``: that value and its neighbors, at this grid's ratios.

        >>> TuningGrid((1.0, 2.0, 4.0), lambda value: True).center_on(7.0).values
        (4.0, 7.0, 16.0)
        """
        if not (self.is_numeric and _is_number(start)):
            return TuningGrid((start, *(value for value in self.values if value != start)), self.fits)
        values = [*self.values]
        while start <= values[1] and (lower := self.extrapolate(values[1], values[0])) is not None and start > 0:
            values.insert(0, lower)
        while start >= values[-2] and (upper := self.extrapolate(values[-2], values[-1])) is not None:
            values.append(upper)
        index = min(range(len(values)), key=lambda index: abs(values[index] - start) / (values[index] + start or 1))
        return TuningGrid((*values[max(0, index - 1) : index], start, *values[index + 1 : index + 2]), self.fits)

    def extrapolate(self, inner: float, end: float) -> float | None:
        """Return the next value beyond ``end``, the grid's smallest or largest value, or None if none is valid.

        Args:
            inner: the grid value next to ``end``.
        """
        for value in self._candidates(inner, end):
            integer = round(value)
            # Keep integer grids integer, and fall back to the rounded value for keys that accept only integers.
            for candidate in [integer] if integer == value and isinstance(end, int) else [value, integer]:
                if (candidate - end) * (end - inner) > 0 and self.fits(candidate):
                    return candidate
        return None

    def _candidates(self, inner: float, end: float) -> Iterator[float]:
        if min(inner, end) >= _NEAR_ONE and max(inner, end) < 1 and not self.fits(2.0):
            yield round(1 - _rounded((1 - end) ** 2 / (1 - inner)), 12)
        if inner and end:
            yield _rounded(end * end / inner)
            if isinstance(end, int):
                yield end + (1 if end > inner else -1)


def _rounded(value: float) -> float:
    return float(f"{value:.3g}")


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)
