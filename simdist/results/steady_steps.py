"""The steps of a launched script whose mean is its step time.

The first step includes the script's setup, and the last whatever follows training. A script may also synchronize only
every few steps, so the mean covers whole periods of its traffic.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from simdist.communication.event_log import WARMUP_COLUMN
from simdist.results.io.step_columns import STEP_TIME_COLUMNS

#: The columns of the ledger that the choice depends on. None of them depends on the network.
TRAFFIC_COLUMNS = ("step", "axis", "op", "purpose", "payload_bytes")
#: The fraction of a process group's bytes by which periods may differ.
_TOLERANCE = 0.1
#: A group with less than this fraction of all bytes, such as one for logging, counts as if it had that many.
_MIN_SHARE = 1e-3
#: Bounds the search in a long run that does not repeat.
_MAX_CANDIDATES = 256
#: The purposes that a script's own synchronization may have, unlike a checkpoint or an evaluation pass.
_SYNC_PURPOSES = ("script", "optimizer")


class SteadySteps(NamedTuple):
    """The steps ``first`` to ``last``, counted from 1.

    Attributes:
        period: The number of steps after which the traffic repeats, or None if it does not. If the whole run is one
            period, step 2 also stands for step 1.
        note: Why the mean may not describe a longer run, if there is a reason.
    """

    first: int
    last: int
    period: int | None = 1
    note: str | None = None

    @property
    def length(self) -> int:
        """The number of steps that these stand for."""
        return max(self.last - self.first + 1, self.period or 1)

    def weigh(self, step: int) -> int:
        """Return how often a step counts."""
        return self.length - (self.last - self.first) if step == self.first else int(self.first < step <= self.last)

    def average(self, totals: Sequence[float] | NDArray[np.float64]) -> float:
        """Return the mean per step of a quantity, given its running total at the end of each step of the run."""
        before = totals[self.first - 2] if self.first > 1 else 0.0
        repeated = (self.weigh(self.first) - 1) * (totals[self.first - 1] - before)
        return float(totals[self.last - 1] - before + repeated) / self.length

    def summarize(self, columns: Mapping[str, Any]) -> dict[str, float]:
        """Return the means of the times and bytes in ``steps.parquet``, under the keys of ``summary.json``."""
        names = (*STEP_TIME_COLUMNS, "sent_bytes_per_worker")
        return {f"{name}_per_step": self.average(np.cumsum(columns[name])) for name in names}


def count_warmup_steps(rows: Sequence[Mapping[str, Any]]) -> int:
    """Return the number of steps up to the end of a DDP hook's warm-up."""
    return max((step for step, row in enumerate(rows, 1) if row.get(WARMUP_COLUMN)), default=0)


def find_steady_steps(ledger: Mapping[str, Sequence[Any]], steps: int, warmup: int = 0) -> SteadySteps:
    """Return the latest whole periods of a run with ``steps`` steps, given the ledger's ``TRAFFIC_COLUMNS``.

    The first ``warmup`` steps are left out, unless there are no others.
    """
    warmup = warmup if warmup < steps else 0
    if steps - warmup < 3:
        return SteadySteps(warmup + 1, steps, None)
    kinds, traffic = _tabulate_traffic(ledger, steps)
    steady = _select_periods(kinds, traffic[warmup:])
    note = f"counted from the end of the warm-up, {steady.note}" if warmup and steady.note else steady.note
    return SteadySteps(steady.first + warmup, steady.last + warmup, steady.period, note)


def _select_periods(kinds: Sequence[tuple[str, str, str]], traffic: NDArray[np.float64]) -> SteadySteps:
    steps = len(traffic)
    inner = traffic[1:-1]
    # Compare within each group, because a few bytes between sites can take longer than many within a site.
    by_group: dict[str, float] = defaultdict(float)
    for (group, _, _), size in zip(kinds, inner.sum(axis=0), strict=True):
        by_group[group] += size
    shares = traffic / [max(by_group[group], _MIN_SHARE * inner.sum(), 1.0) for group, _, _ in kinds]

    own = np.array([purpose in _SYNC_PURPOSES for _, _, purpose in kinds], dtype=bool)
    only_last = (shares[-1] - shares[1:-1].max(axis=0))[own].max(initial=0.0)
    if only_last > 1:
        return SteadySteps(2, steps, steps, _describe_single_period(steps))

    busiest = 1 + int(shares[1:-1].sum(axis=1).argmax())
    if period := _find_period(shares, busiest):
        note = (
            f"the step time leaves out the traffic that only the last step ({steps}) has; if that is part of "
            "training, launch at least twice as many steps"
        )
        return SteadySteps(2 + (steps - 2) % period, steps - 1, period, note if only_last > _TOLERANCE else None)
    if 2 * (step := busiest + 1) > steps and _repeats(np.delete(shares, busiest, axis=0)[1:-1], 1):
        return SteadySteps(2, step, step, _describe_single_period(step))
    note = f"the script's traffic does not repeat, so the step time describes only steps 2 to {steps - 1} of this run"
    return SteadySteps(2, steps - 1, None, note)


def _tabulate_traffic(
    ledger: Mapping[str, Sequence[Any]], steps: int
) -> tuple[list[tuple[str, str, str]], NDArray[np.float64]]:
    """Return each (group, operation, purpose), and their payload bytes with the shape (steps, kinds)."""
    sizes: dict[tuple[str, str, str], list[int]] = defaultdict(lambda: [0] * steps)
    for step, group, op, purpose, size in zip(*(ledger[name] for name in TRAFFIC_COLUMNS), strict=True):
        if 1 <= step <= steps:
            sizes["" if op == "send" else group, op, purpose][step - 1] += size
    return list(sizes), np.array(list(sizes.values()), dtype=np.float64).reshape(-1, steps).T


def _find_period(shares: NDArray[np.float64], busiest: int) -> int | None:
    """Return the shortest period that the inner steps follow, and after which the row ``busiest`` occurs again."""
    usual = shares[1:-1].min(axis=0)
    # The first and the last step count as an occurrence even if they hold more.
    missing = np.maximum(shares[busiest] - shares, 0).sum(axis=1)
    again = np.flatnonzero(missing <= 0.5 * (shares[busiest] - usual).sum())
    candidates = sorted({1, *map(int, np.abs(again - busiest))} - {0})[:_MAX_CANDIDATES]
    return next((period for period in candidates if _repeats(shares[1:-1], period)), None)


def _repeats(shares: NDArray[np.float64], period: int) -> bool:
    """Return whether all rows are close to those at the same place in the last period."""
    earlier = np.arange(max(0, len(shares) - period))
    latest = earlier + (len(shares) - 1 - earlier) // period * period
    difference = np.abs(shares[earlier] - shares[latest]).sum(axis=0).max(initial=0.0)
    return bool(difference <= _TOLERANCE * len(earlier) / max(1, len(shares)))


def _describe_single_period(step: int) -> str:
    return (
        f"step {step} sends what no other step does, which the step time takes for a synchronization every {step} "
        f"steps; launch at least {2 * step} steps to confirm that"
    )
