"""The steps of a launched script whose mean is its step time.

They begin with the earliest step from which the traffic repeats. That leaves out the setup in the first step, and any
initial phase, such as a warm-up or the step in which DDP rebuilds its buckets. The last step includes whatever follows
training. A script may also synchronize only every few steps, so the mean covers whole periods of its traffic.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from simdist._src.clock.communication.event_log import WARMUP_COLUMN
from simdist._src.runs.storage.step_columns import STEP_TIME_COLUMNS

#: The columns of the ledger that the choice depends on. None of them depends on the network.
TRAFFIC_COLUMNS = ("step", "axis", "op", "purpose", "payload_bytes")
#: The fraction of a process group's bytes by which periods may differ.
_TOLERANCE = 0.1
#: A group with less than this fraction of all bytes, such as one for logging, counts as if it had that many.
_MIN_SHARE = 1e-3
#: Bounds the search in a long run that does not repeat.
_MAX_CANDIDATES = 256
_MAX_STARTS = 32
#: The purposes that a script's own synchronization may have, unlike a checkpoint or an evaluation pass.
_SYNC_PURPOSES = ("script", "optimizer")
_TOO_FEW_NOTE = "no two steps have the same traffic, so the launch is too short to tell which repeats; run a few more"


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
    kinds, traffic, calls = _tabulate_traffic(ledger, steps)
    start, steady = _skip_initial_phase(kinds, traffic[warmup:], calls[warmup:])
    skipped = warmup + start
    notes = [f"counted from step {skipped + 1}, {steady.note}" if skipped else steady.note] if steady.note else []
    if start > 1:
        notes.append(
            f"the step time leaves out steps 1 to {skipped + 1}, whose traffic differs from that of all later steps"
        )
    return SteadySteps(steady.first + skipped, steady.last + skipped, steady.period, "; ".join(notes) or None)


def _skip_initial_phase(
    kinds: Sequence[tuple[str, str, str]], traffic: NDArray[np.float64], calls: NDArray[np.float64]
) -> tuple[int, SteadySteps]:
    """Return the fewest rows after which the traffic repeats, and the steady steps among the remaining rows."""
    steps = len(traffic)
    whole = _select_periods(kinds, traffic)
    changes = 2 + np.flatnonzero(~_are_alike(traffic[1:-2], calls[1:-2], traffic[2:-1], calls[2:-1]))
    for first in [1, *changes[:_MAX_STARTS].tolist()]:
        steady = whole if first == 1 else _select_periods(kinds, traffic[first - 1 :])
        like = _are_alike(traffic, calls, traffic[first], calls[first])
        # The quiet steps after the last of several irregular synchronizations are no new phase.
        is_new = not (
            like[1:first].any() or _are_alike(traffic, calls, traffic[first + 1], calls[first + 1])[1:first].any()
        )
        recurs = like[max(first + 1, (first + steps) // 2) :].any() or (first == 1 and steady.period != 1)
        if steady.period and is_new and recurs:
            return first - 1, steady
    if whole.period != 1 or steps > 4:
        return 0, whole
    if (calls[-1] >= calls[-2]).all():  # the last step adds its teardown to the one before
        return 0, whole._replace(first=steps - 1)
    # One-off transfers only add calls, so the step with fewer is the likelier to repeat.
    missing = np.maximum(traffic[-2] - traffic[-1], 0).sum()
    is_lighter = calls[-1].sum() < calls[-2].sum() and missing <= _TOLERANCE * traffic[-2].sum()
    step = steps if is_lighter else steps - 1
    return 0, SteadySteps(step, step, 1, whole.note or _TOO_FEW_NOTE)


def _are_alike(
    traffic: NDArray[np.float64], calls: NDArray[np.float64], sizes: NDArray[np.float64], counts: NDArray[np.float64]
) -> NDArray[np.bool_]:
    """Return which rows have the calls ``counts``, and about the bytes ``sizes``."""
    return np.asarray(((np.abs(traffic - sizes) <= _TOLERANCE * sizes) & (calls == counts)).all(axis=1))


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
) -> tuple[list[tuple[str, str, str]], NDArray[np.float64], NDArray[np.float64]]:
    """Return each (group, operation, purpose), and their payload bytes and calls with the shape (steps, kinds)."""
    totals: dict[tuple[str, str, str], list[list[int]]] = defaultdict(lambda: [[0] * steps, [0] * steps])
    for step, group, op, purpose, size in zip(*(ledger[name] for name in TRAFFIC_COLUMNS), strict=True):
        if 1 <= step <= steps:
            sizes, calls = totals["" if op == "send" else group, op, purpose]
            sizes[step - 1] += size
            calls[step - 1] += 1
    table = np.array(list(totals.values()), dtype=np.float64).reshape(-1, 2, steps)
    return list(totals), table[:, 0].T, table[:, 1].T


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
