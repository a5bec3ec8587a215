"""Driver of the network simulator's inner loop, or *kernel* (:mod:`.network.flow_kernel`), compiled on demand.

Loading numba and the compiled kernel takes longer than most simulations. A process therefore interprets the kernel
until that has cost about as much, and then switches, also in the middle of a simulation. Both forms perform the same
floating-point operations in the same order, so results do not depend on when it switches.

Compiling takes several seconds the first time, and is cached beside the package or in ``NUMBA_CACHE_DIR``.
"""

from __future__ import annotations

import math
from array import array
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import fields
from functools import cache, partial
from operator import attrgetter
from typing import Any

import numpy as np
import numpy.typing as npt

from simdist._src.clock.network import flow_kernel
from simdist._src.clock.network.array_types import Floats, Links
from simdist._src.clock.network.flow_tables import TABLES
from simdist._src.clock.network.max_min_fairness import Sharing
from simdist._src.clock.network.round_script import RoundScript

#: The kernel work that this process may still interpret; initially about a second.
interpreter_budget = _INITIAL_BUDGET = 200_000
#: The work after which compiled code returns to Python, so that Ctrl-C takes effect.
_MAX_WORK_PER_CALL = 10**6

# Compiled code indexes faster with unsigned integers, which need no check for negative values.
_FIELD_DTYPES: dict[object, type] = {"int": np.uint32, "float": np.float64}
_DTYPES = [np.dtype([(field.name, _FIELD_DTYPES[field.type]) for field in fields(row)], align=True) for row in TABLES]

#: See :func:`simdist._src.clock.network.flow_kernel.advance`.
_Kernel = Callable[..., tuple[int, float, int, int]]


@cache
def load_compiled_kernel() -> _Kernel:
    """Return the network simulator's inner loop, ``flow_kernel.advance``, compiled by numba or from its disk cache."""
    import numba
    from numba.extending import register_jitable

    # The kernel allocates nothing, so it needs no reference counts, and it never divides by zero.
    options = {"_nrt": False, "error_model": "numpy"}
    for function in flow_kernel.SUBROUTINES:
        register_jitable(**options, forceinline=True)(function)
    dispatcher = numba.njit(**options)(flow_kernel.advance)
    with suppress(RuntimeError):  # There is no writable cache folder.
        dispatcher.enable_caching()
    example = (*(np.zeros(1, dtype) for dtype in _DTYPES), np.zeros(1), *[array("d")] * 3, 0.0, 0.0, False, False, 0)
    # Call the compiled function directly, because dispatching on argument types takes longer than most events.
    compiled: _Kernel = dispatcher.compile(tuple(map(numba.typeof, example)))
    return compiled


def load_kernel_ahead(factor: float) -> None:
    """Load the numba-compiled network simulator now, if it will pay off, so that forked processes inherit it.

    It pays off if ``factor`` times the simulation work done so far would take about a second or more in plain Python.
    """
    global interpreter_budget
    if (_INITIAL_BUDGET - interpreter_budget) * factor >= _INITIAL_BUDGET:
        interpreter_budget = 0
        load_compiled_kernel()


class FlowSolver:
    """Computes when network transfers (flows) that share links max-min fairly send their last bits.

    ``sharing`` provides the link capacities, which may vary over time. Times are seconds after the absolute ``start``.
    ``next_event`` is the time of the next completion or capacity change after the last :meth:`run`, or infinity.
    """

    def __init__(self, sharing: Sharing, start: float = 0.0) -> None:
        self.next_event = math.inf
        self._sharing = sharing
        self._start = start
        self._groups: dict[Links, int] = {}
        self._starts = array("d")
        self._finished = array("d")
        self._records = array("d")
        #: The unused (row, position of the record) of collectives, by the record's capacity.
        self._free: dict[int, list[tuple[int, int]]] = defaultdict(list)
        #: By key, each active collective's entry for ``_free``, its record's capacity, and its most flows at a time.
        self._collectives: dict[float, tuple[tuple[int, int], int, int]] = {}
        self._active = self._hops = self._rows = self._collective_rows = 0
        self._tables: list[Any] = []
        self._is_compiled = False
        self._kernel: _Kernel = flow_kernel.advance
        # The capacities, the absolute time from which they hold, and the absolute and relative time of their next
        # change. Both are stored because start + now can round to just below the absolute time.
        self._capacities = sharing.capacities
        self._since = self._until = start
        self._change = 0.0

    def add(self, key: int, links: Links, bits: float) -> None:
        """Add a flow with ID ``key`` that sends ``bits`` > 0 over one or more ``links``, from the next :meth:`run`."""
        self._starts.fromlist([flow_kernel.NEW_FLOW, self._groups.get(links) or self._add_group(links), key, bits])
        self._active += 1

    def add_collective(
        self,
        key: int,
        script: RoundScript,
        routes: Sequence[tuple[Links, float, float, tuple[float, float]]],
        in_flight: int,
        asks: bool,
    ) -> None:
        """Add a collective with ID ``key`` and at least one message, from the next :meth:`run`.

        The other arguments are those of :class:`simdist._src.clock.timing.collectives.segments.SegmentPipeline`.
        """
        header = [key, in_flight, *[0.0] * (2 * in_flight)]
        for links, latency, ack_latency, (pace, ahead) in routes:
            group = (self._groups.get(links) or self._add_group(links)) if links else 0
            header += group, latency, ack_latency if asks and in_flight > 1 else 0.0, pace, ahead
        record = array("d", header) + script.code
        capacity = 1 << len(record).bit_length()
        if not self._free[capacity]:
            self._collective_rows += 1
            self._free[capacity].append((self._collective_rows, len(self._records)))
            self._records.frombytes(bytes(8 * capacity))
        row, position = self._free[capacity].pop()
        self._records[position : position + len(record)] = record
        self._collectives[key] = (row, position), capacity, script.width
        self._starts.fromlist([flow_kernel.NEW_COLLECTIVE, row, position, len(routes)])
        self._active += script.width

    def _add_group(self, links: Links) -> int:
        if min(links) < 0 or max(links) >= len(self._capacities):  # Compiled code does not check indices.
            raise IndexError(f"got a route over links {links}; expected indices below {len(self._capacities)}")
        group = self._groups[links] = len(self._groups) + 1
        self._hops += len(links)
        self._starts.fromlist([flow_kernel.NEW_GROUP, group, len(links), *links])
        return group

    def run(self, now: float, until: float, stops: bool = False) -> array[float]:
        """Start the added flows at ``now`` seconds, and simulate to ``until`` seconds or the next link capacity change.

        ``now`` must not be after :attr:`next_event`, the next completion or capacity change. A long simulation returns
        early; call this again with ``now = next_event`` to continue. Returns ``[ID, end time, ID, end time, ...]`` for
        the flows that finished, and for the collectives whose last arrival has become known. With ``stops``, the
        simulation ends with the first of these. Raises RunError if a flow needs a link that is down permanently.
        """
        global interpreter_budget
        changed = self._change <= now
        if changed:
            self._look_up_capacities(now)
        is_full = max(self._active, self._hops, self._collective_rows) >= self._rows
        if is_full or not (self._is_compiled or interpreter_budget > 0):
            self._allocate_tables()
        change = self._change
        max_work = _MAX_WORK_PER_CALL if self._is_compiled else interpreter_budget
        count, end, stalled, work = self._kernel(now, until if until < change else change, stops, changed, max_work)
        if not self._is_compiled:
            interpreter_budget -= work
        del self._starts[:]
        if stalled and change == math.inf:
            self._sharing.refuse_standstill(list(self._groups)[stalled - 1], max(self._since, self._start + now))
        finished = self._finished[: 2 * count]
        self._active -= count
        for key in finished[::2] if self._collectives else ():
            if key in self._collectives:
                slot, capacity, width = self._collectives.pop(key)
                self._free[capacity].append(slot)
                self._active -= width - 1
        self.next_event = end if end < change or not self._active else change
        return finished

    def measure_usage(self) -> Floats:
        """Return the bit/s in use on each link after the last :meth:`run`."""
        used = [0.0] * self._capacities.size
        groups = self._tables[1]
        if self._is_compiled:
            rates = (groups["flows"] * groups["rate"])[1 : len(self._groups) + 1].tolist()
        else:
            rates = [groups[index].flows * groups[index].rate for index in self._groups.values()]
        for links, rate in zip(self._groups, rates, strict=True):
            if rate:
                for link in links:
                    used[link] += rate
        return np.array(used)

    def _look_up_capacities(self, now: float) -> None:
        self._since = max(self._start + now, self._until)
        self._capacities = np.ascontiguousarray(self._sharing.capacities_at(self._since), dtype=np.float64)
        self._until = self._sharing.next_change(self._since)
        self._change = self._until - self._start
        self._bind_kernel()

    def _allocate_tables(self) -> None:
        """Grow the state tables to fit all flows and routes; switch to numba after about a second's work in Python."""
        rows = self._rows = max(self._rows, 2 * self._active, 2 * self._hops, 2 * self._collective_rows, 64)
        self._finished = array("d", bytes(16 * rows))
        if self._is_compiled or interpreter_budget <= 0:
            links = self._capacities.size + 2
            sizes = (links, rows, rows, rows, links, links, rows, rows, 1)
            tables = [np.zeros(size, dtype) for size, dtype in zip(sizes, _DTYPES, strict=True)]
            for new, old in zip(tables, self._tables, strict=False):
                _copy_rows(new, old)
            self._tables, self._is_compiled = tables, True
        elif not self._tables:
            self._tables = [defaultdict(row) for row in TABLES]
        self._bind_kernel()

    def _bind_kernel(self) -> None:
        kernel: _Kernel = load_compiled_kernel() if self._is_compiled else flow_kernel.advance
        # A memoryview yields Python floats, which the interpreter handles faster than NumPy scalars.
        capacities = self._capacities if self._is_compiled else self._capacities.data
        self._kernel = partial(kernel, *self._tables, capacities, self._starts, self._records, self._finished)


def _copy_rows(new: npt.NDArray[Any], old: npt.NDArray[Any] | Mapping[int, Any]) -> None:
    if isinstance(old, np.ndarray):
        new[: len(old)] = old
    else:
        new[list(old)] = list(map(attrgetter(*new.dtype.names or ()), old.values()))
