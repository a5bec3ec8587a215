"""The rounds of a collective, encoded as the numbers that :mod:`simdist._src.clock.network.flow_kernel` reads."""

from __future__ import annotations

from array import array
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt


@dataclass(frozen=True, eq=False)
class RoundScript:
    """Consecutive rounds of concurrent messages, which name their routes by index.

    Attributes:
        code: for each round, (repeats, messages, bytes of the largest message), and then (route, bytes) for each
            message. A final 0 ends the script.
        width: the most messages in one round.
    """

    code: array[float]
    width: int

    @classmethod
    def encode(
        cls,
        repeats: npt.NDArray[np.int64],
        rounds: npt.NDArray[np.int64],
        routes: npt.NDArray[np.int64],
        sizes: npt.NDArray[np.int64],
    ) -> RoundScript:
        """Build a script in which round i is sent ``repeats[i]`` > 0 times in a row.

        Args:
            rounds, routes, sizes: each message's round (ascending), route and bytes; shape [messages].
        """
        counts = np.bincount(rounds, minlength=len(repeats))
        headers = 3 * np.arange(len(repeats)) + 2 * (np.cumsum(counts) - counts)
        entries = 3 * (rounds + 1) + 2 * np.arange(len(rounds))
        code = np.zeros(3 * len(repeats) + 2 * len(rounds) + 1)
        code[headers] = repeats
        code[headers + 1] = counts
        np.maximum.at(code, headers[rounds] + 2, sizes.astype(np.float64))
        code[entries] = routes
        code[entries + 1] = sizes
        return cls(array("d", code.tobytes()), int(counts.max(initial=0)))
