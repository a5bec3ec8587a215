"""The row types of the flow kernel's tables (see :mod:`simdist._src.clock.network.flow_kernel`).

A table maps row numbers to these dataclasses in the interpreter, and is a NumPy record array with the same fields in
compiled code. Rows start as zeros, so all of them but links are numbered from 1, and 0 means none. Rates
are in bit/s and times in seconds.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class Link:
    """A link with the number of active ``flows`` that cross it, and the first hop of their groups' linked list.

    While rates are recomputed, a link ``is_open`` and has ``spare`` capacity for its ``unsettled`` flows. Their equal
    ``share`` is a lower bound if ``is_stale``.
    """

    flows: int = 0
    first_hop: int = 0
    is_open: int = 0
    is_stale: int = 0
    unsettled: int = 0
    spare: float = 0.0
    share: float = 0.0


@dataclass(slots=True)
class Group:
    """The active ``flows`` over the hops ``[first_hop, end_hop)``, in a skew heap whose root is ``first_flow``.

    A flow that had been in the group all along would have ``sent`` bits at time ``since``, and sends at ``rate`` from
    then on. The link ``bottleneck`` limits the rate. While rates are recomputed, ``is_settled`` marks a final one.
    """

    flows: int = 0
    first_flow: int = 0
    first_hop: int = 0
    end_hop: int = 0
    bottleneck: int = 0
    is_settled: int = 0
    rate: float = 0.0
    sent: float = 0.0
    since: float = 0.0


@dataclass(slots=True)
class Hop:
    """One link on a group's route, and its neighbors in the link's list of active groups."""

    link: int = 0
    group: int = 0
    previous: int = 0
    next: int = 0


@dataclass(slots=True)
class Flow:
    """A flow of ``bits`` that ends when its group has sent ``goal`` bits, and its children in the group's heap.

    ``key`` identifies it to the caller. A message of a ``collective`` has the position of its ``route`` instead. In a
    free row, ``left`` is the next free row.
    """

    left: int = 0
    right: int = 0
    collective: int = 0
    route: int = 0
    key: float = 0.0
    bits: float = 0.0
    goal: float = 0.0


@dataclass(slots=True)
class Collective:
    """The progress of a collective, whose ``record`` is in the kernel's buffer.

    A record holds the caller's key, the number k of segments in flight, the ``arrived`` and ``acknowledged`` times of
    the last k segments, five numbers for each of the ``routes``, and a script
    (:mod:`simdist._src.clock.network.round_script`). A route is (group or 0 without links, latency, latency of an
    acknowledgment, and the window's pace and lead).

    The current segment is number ``part`` of the script's ``round``, which has been ``repeated`` so many times. It
    ``started`` at that time, and has ``pending`` flows. The other times are the latest of all finished messages.
    """

    record: int = 0
    routes: int = 0
    round: int = 0
    repeated: int = 0
    part: int = 0
    pending: int = 0
    started: float = 0.0
    departed: float = 0.0
    arrived: float = 0.0
    acknowledged: float = 0.0


@dataclass(slots=True)
class HeapRow:
    """Row i of a binary min-heap of links: the ``link`` and ``key`` of entry i, and the ``position`` of link i.

    The heap of timers has collectives in place of links.
    """

    link: int = 0
    position: int = 0
    key: float = 0.0


@dataclass(slots=True)
class Totals:
    """The sizes of the heaps and tables, and counters. ``work`` is about one per group or link handled."""

    open_links: int = 0
    known_links: int = 0
    timers: int = 0
    hops: int = 0
    flows: int = 0
    free_flow: int = 0
    finished: int = 0
    stalled_group: int = 0
    work: int = 0


#: The row types of the tables that :func:`simdist._src.clock.network.flow_kernel.advance` takes, in order.
TABLES = (Link, Group, Hop, Flow, HeapRow, HeapRow, Collective, HeapRow, Totals)
