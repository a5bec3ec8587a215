"""Rank schedules for NuMuon: constant, piecewise constant or cosine."""

from __future__ import annotations

import math
from itertools import pairwise
from typing import Literal

from pydantic import model_validator

from simdist._src.base.settings import NonNegativeInt, PositiveFraction, PositiveInt, Settings


class RankSchedule(Settings):
    """Schedule for the number of singular pairs that NuMuon keeps, as a fraction of a matrix's shorter side.

    The number is rounded up. Steps count from 0. The paper (arXiv 2603.03597) uses these three shapes; its values are
    unconfirmed.

    Attributes:
        start: rank fraction at step 0.
        shape: ``constant``; ``piecewise``, which changes value at each of ``pieces``; or ``cosine``, which anneals from
            ``start`` to ``final`` over ``steps`` steps and then stays at ``final``.
        pieces: (first step, rank fraction) of each later piece, in increasing step order; ``piecewise`` only.
        final: rank fraction at the end of the annealing; ``cosine`` only.
        steps: length of the annealing in steps; ``cosine`` only.
    """

    start: PositiveFraction = 1.0
    shape: Literal["constant", "piecewise", "cosine"] = "constant"
    pieces: tuple[tuple[NonNegativeInt, PositiveFraction], ...] = ()
    final: PositiveFraction | None = None
    steps: PositiveInt | None = None

    @model_validator(mode="after")
    def _fits_its_shape(self) -> RankSchedule:
        if bool(self.pieces) != (self.shape == "piecewise"):
            raise ValueError(
                f"got {len(self.pieces)} pieces for the shape {self.shape}; expected pieces for piecewise and none "
                "for other shapes, e.g. shape=piecewise, pieces=[[1000, 0.5], [2000, 0.25]]"
            )
        given = [key for key in ("final", "steps") if getattr(self, key) is not None]
        if len(given) != (2 if self.shape == "cosine" else 0):
            raise ValueError(
                f"got {' and '.join(given) or 'neither final nor steps'} for the shape {self.shape}; expected both "
                "for cosine and neither for other shapes, e.g. shape=cosine, final=0.25, steps=1000"
            )
        firsts = [0, *(first for first, _ in self.pieces)]
        if any(after <= before for before, after in pairwise(firsts)):
            raise ValueError(
                f"got pieces that start at steps {firsts[1:]}; expected strictly increasing steps greater than 0"
            )
        return self

    def at(self, step: int) -> float:
        """Return the rank fraction at ``step``.

        >>> RankSchedule(shape="piecewise", pieces=((2, 0.5), (3, 0.25))).at(2)
        0.5
        >>> [RankSchedule(shape="cosine", final=0.5, steps=2).at(step) for step in range(4)]
        [1.0, 0.75, 0.5, 0.5]
        """
        if self.final is not None and self.steps is not None:
            wave = (1 + math.cos(math.pi * min(step, self.steps) / self.steps)) / 2
            return self.final + (self.start - self.final) * wave
        rho = self.start
        for first, value in self.pieces:
            rho = value if step >= first else rho
        return rho

    @property
    def is_ever_increasing(self) -> bool:
        """Whether the rank fraction ever increases from one step to the next."""
        values = [self.start, *(value for _, value in self.pieces), *([] if self.final is None else [self.final])]
        return any(after > before for before, after in pairwise(values))


def rank_from_fraction(rho: float, m: int, n: int) -> int:
    """Return the number of singular pairs to keep: the given fraction of the matrix's shorter side, rounded up.

    >>> rank_from_fraction(0.1, 30, 40), rank_from_fraction(1.0, 7, 5), rank_from_fraction(0.01, 7, 5)
    (3, 5, 1)
    """
    # The tolerance absorbs floating-point error from the cosine schedule.
    return max(1, math.ceil(rho * min(m, n) - 1e-9))
