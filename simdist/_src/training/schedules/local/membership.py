"""Settings for replicas that leave, crash and join, and the resulting presence of each replica in each step."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import model_validator

from simdist._src.base.errors import InputError
from simdist._src.base.files.csv_reader import parse_csv_table, read_table_text
from simdist._src.base.files.key_matching import normalize_key
from simdist._src.base.settings import AbsolutePath, Fraction, NonNegativeInt, PositiveInt, Settings
from simdist._src.base.settings.units import Seconds, normalize_number
from simdist._src.worker.program.random import stream

_KEY = "schedule.membership"
_RESOLUTION = 2**53
_COLUMNS = ("step", "replica", "event")
_EVENTS = {"leave": 0, "crash": 1, "join": 2}
#: Steps are integers, so "1,000" and "1.000" are a thousand.
_THOUSANDS = re.compile(r"[1-9][0-9]{0,2}([.,])[0-9]{3}(?:\1[0-9]{3})*(?=[.,]|$)")
_EXPECTED = f"expected the header {','.join(_COLUMNS)} and rows such as 30,1,crash"


class MembershipEvent(Settings):
    """A change in one replica's membership.

    Attributes:
        step: The step from which the event applies, counted from 1.
        replica: The replica, counted from 0.
        event: ``crash`` stops the replica before this step. ``leave`` and ``join`` take effect after the first
            synchronization in this step or later.
    """

    step: PositiveInt
    replica: NonNegativeInt
    event: Literal["leave", "crash", "join"]


class MembershipRates(Settings):
    """Probabilities of random events, per replica and step. The last remaining replica never leaves or crashes.

    Attributes:
        leave: Probability that a present replica leaves.
        crash: Probability that a present replica crashes.
        join: Probability that an absent replica joins.
        seed: Seed of the events. If null, the run's seed.
    """

    leave: Fraction = 0.0
    crash: Fraction = 0.0
    join: Fraction = 0.0
    seed: NonNegativeInt | None = None


class Attendance(NamedTuple):
    """The replicas' roles in one step.

    Attributes:
        present: The replicas that train, and that synchronize if the step ends a round.
        joining: The replicas that download the common state after the step.
        times_out: Whether the synchronization first waits for a replica that crashed during the round.
        regroups: Whether other replicas synchronize than in the previous round.
    """

    present: tuple[int, ...]
    joining: tuple[int, ...] = ()
    times_out: bool = False
    regroups: bool = False


class Membership(Settings):
    """Replicas that leave, crash and join. A list is short for ``events``, and a string for ``path``.

    A replica whose first event is ``join`` starts absent. Events after the last step have no effect.

    Attributes:
        events: The events, each with a ``step``, a ``replica`` and an ``event``.
        path: A CSV file of further events, with the columns step, replica and event.
        rates: Random events instead of listed ones.
        timeout: Time that the other replicas wait for a crashed one at the next synchronization.
    """

    events: tuple[MembershipEvent, ...] = ()
    path: AbsolutePath | None = None
    rates: MembershipRates | None = None
    timeout: Seconds = 5.0

    @model_validator(mode="before")
    @classmethod
    def _expand_shorthand(cls, value: Any) -> Any:
        if isinstance(value, (str, Path)):
            return {"path": str(value)}
        return {"events": value} if isinstance(value, (list, tuple)) else value

    @model_validator(mode="after")
    def _check_source(self) -> Membership:
        if self.rates is not None and (self.events or self.path is not None):
            raise ValueError("got rates together with events or path; expected either random or listed events")
        return self

    def input_notes(self) -> tuple[str, ...]:
        """Return messages about the lines and columns of the file that are ignored."""
        return () if self.path is None else _read_events(Path(self.path))[1]

    def list_attendance(
        self, replicas: int, steps: int, seed: int, ends_round: Callable[[int], bool]
    ) -> list[Attendance]:
        """Return the attendance of steps 1 to ``steps``, given the steps after which the replicas synchronize.

        Raises:
            InputError: If an event is impossible or names an unknown replica, or no replica is left to train.
        """
        result = list[Attendance]()
        for _, current in self.trace_attendance(replicas, steps, seed, ends_round):
            result.append(result[-1] if result and result[-1] == current else current)
        return result

    def trace_attendance(
        self, replicas: int, steps: int, seed: int, ends_round: Callable[[int], bool]
    ) -> Iterator[tuple[tuple[int, ...], Attendance]]:
        """Like :meth:`list_attendance`, but also yield the replicas that are present before each step's crashes."""
        listed, absent = self._group_events(replicas, steps)
        present = set(range(replicas)) - absent
        # The replicas that will be present in the next round, unless further events occur.
        members = set(present)
        previous, crashed = set(range(replicas)), False
        for step in range(1, steps + 1):
            before = tuple(sorted(present))
            drawn = _draw_events(self.rates, seed, step, replicas, present, members) if self.rates else ()
            for replica, event in listed.get(step, drawn):
                crashed |= event == "crash" and replica in present
                _apply_event(step, replica, event, present, members)
            if not present:
                raise InputError(
                    f"{_KEY}: got no replica left in step {step}; expected at least one, since a replica can only join "
                    "at a synchronization of others"
                )
            current = Attendance(tuple(sorted(present)))
            if ends_round(step):
                joining = tuple(sorted(members - present)) if step < steps else ()
                current = Attendance(current.present, joining, crashed, present != previous)
                previous, present, crashed = present, set(members), False
            yield before, current

    def _group_events(self, replicas: int, steps: int) -> tuple[Mapping[int, Sequence[tuple[int, str]]], set[int]]:
        """Return the replicas and their events by step, up to ``steps``, and the replicas that start absent."""
        rows = np.array([(e.step, e.replica, _EVENTS[e.event]) for e in self.events], dtype=float).reshape(-1, 3)
        if self.path is not None:
            rows = np.concatenate([rows, _read_events(Path(self.path))[0]])
        if len(unknown := rows[rows[:, 1] >= replicas]):
            raise InputError(
                f"{_KEY}: got replica {unknown[0, 1]:.0f} in step {unknown[0, 0]:.0f} with mesh.replicas {replicas}; "
                f"expected replicas from 0 to {replicas - 1}. mesh.replicas includes those that join later"
            )
        rows, names, by_step = rows[rows[:, 0].argsort(kind="stable")], list(_EVENTS), defaultdict(list)
        for step, replica, event in zip(*rows[rows[:, 0] <= steps].astype(int).T.tolist(), strict=True):
            by_step[step].append((replica, names[event]))
        first = rows[np.unique(rows[:, 1], return_index=True)[1]]
        return by_step, {int(replica) for _, replica, event in first if event == _EVENTS["join"]}


def _apply_event(step: int, replica: int, event: str, present: set[int], members: set[int]) -> None:
    joins = event == "join"
    is_member = replica in members or (event == "crash" and replica in present)
    if joins == is_member:
        raise InputError(
            f"{_KEY}: got {event} for replica {replica} in step {step}, when it has already "
            f"{'joined; expected leave or crash' if joins else 'left; expected join'}"
        )
    if joins:
        members.add(replica)
    else:
        members.discard(replica)
    if event == "crash":
        present.discard(replica)


def _draw_events(
    rates: MembershipRates, seed: int, step: int, replicas: int, present: set[int], members: set[int]
) -> Iterator[tuple[int, str]]:
    """Yield the random events of a step. The caller applies each one to the sets before the next is drawn."""
    generator = stream(seed if rates.seed is None else rates.seed, "membership", step=step)
    # Integers, because a dry run turns torch.rand into meta tensors.
    draws = torch.randint(_RESOLUTION, (replicas, 3), generator=generator, device="cpu").tolist()
    limits = [rate * _RESOLUTION for rate in (rates.crash, rates.leave, rates.join)]
    for replica, drawn in enumerate(draws):
        crashes, leaves, joins = (x < limit for x, limit in zip(drawn, limits, strict=True))
        if replica not in members:
            if joins:
                yield replica, "join"
        elif (crashes or leaves) and (present & members) - {replica}:
            yield replica, "crash" if crashes else "leave"


def _read_events(path: Path) -> tuple[NDArray[np.float64], tuple[str, ...]]:
    """Return a file's steps, replicas and event codes ``[rows, 3]``, and notes on what is ignored."""
    return _parse_events(read_table_text(path, _KEY), path)


@lru_cache(maxsize=1)  # the review and every program that is built read the same file
def _parse_events(text: str, path: Path) -> tuple[NDArray[np.float64], tuple[str, ...]]:
    table = parse_csv_table(text, path, _KEY, None, lambda row: set(map(normalize_key, row)).issuperset(_COLUMNS))
    headings = list(map(normalize_key, table.headings))
    if any(headings.count(name) != 1 for name in _COLUMNS):
        got = ", ".join(table.headings) or "none (an empty file)"
        raise InputError(f"{table.locate_row(0)}: got the columns {got}; {_EXPECTED}")
    table = table.select([headings.index(name) for name in _COLUMNS], _EXPECTED)
    steps = [_parse_number(row[0], grouped=True) for row in table.rows]
    replicas = [_parse_number(row[1], grouped=False) for row in table.rows]
    rows = np.array([steps, replicas, [_EVENTS.get(row[2].lower(), -1) for row in table.rows]], dtype=np.float64).T
    valid = np.isfinite(rows) & (rows == rows.round()) & (rows >= [1, 0, 0])
    if not valid.all():
        index, column = divmod(int(valid.argmin()), 3)
        wanted = ("an integer from 1", "an integer from 0", "leave, crash or join")[column]
        raise InputError(
            f"{table.locate_row(index)}: {_COLUMNS[column]}: got {table.rows[index][column]!r}; expected {wanted}"
        )
    return rows, table.notes


def _parse_number(cell: str, grouped: bool) -> float:
    """Return the value of a cell such as 6, 6.0 or 6,0E+00, or NaN. If ``grouped``, it may separate thousands."""
    if not cell.isdigit():
        cell = cell if cell.isascii() and " " not in cell and "'" not in cell else normalize_number(cell)
        match = _THOUSANDS.match(cell) if grouped else None
        cell = (match[0].replace(match[1], "") + cell[match.end() :] if match else cell).replace(",", ".")
    try:
        return float(cell)
    except ValueError:
        return math.nan
