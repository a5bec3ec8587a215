"""The inner loop of the flow simulator: max-min fair rates and completion times, updated incrementally.

Three things keep an event cheap:

- Flows with the same links form a *group* with one rate. A group counts the bits that each of its flows has been able
  to send, so a rate change does not touch its flows (virtual time: Parekh & Gallager, IEEE/ACM ToN 1(3), 1993).
- Progressive filling reruns only on *open* links: those whose flows changed, and those that carry a group whose
  bottleneck is open. Other groups keep their rates. The result is max-min fair unless one of them is now faster than
  the fair share of a link on its route (Bertsekas & Gallager, Data Networks, 6.5.2); then its bottleneck is opened too.
- The next completion comes from a heap with one entry per bottleneck link.

The kernel also starts the segments of collectives (:mod:`simdist._src.clock.timing.collectives.segments`), because a
ring has a round for each of its ranks, and a return to Python costs far more than a round.

The code is in the subset of Python that numba compiles, and :mod:`simdist._src.clock.network.flow_solver` runs it. It
must stay in one file, because numba's cache notices changes only in the entry point's file. Rates are in bit/s and
times in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, MutableSequence, Sequence

from simdist._src.clock.network.flow_tables import Collective, Flow, Group, HeapRow, Hop, Link, Totals
from simdist._src.clock.network.max_min_fairness import RELATIVE_TOLERANCE

_TIE = 1 + RELATIVE_TOLERANCE
#: Attempts to confine a change before all connected links are opened, which bounds the cost of long chain reactions.
_LOCAL_ATTEMPTS = 3
#: The kinds of entries in the argument ``starts`` of :func:`advance`.
NEW_GROUP = 0
NEW_FLOW = 1
NEW_COLLECTIVE = 2


def advance(
    links: Mapping[int, Link],
    groups: Mapping[int, Group],
    hops: Mapping[int, Hop],
    flows: Mapping[int, Flow],
    filling: Mapping[int, HeapRow],
    endings: Mapping[int, HeapRow],
    collectives: Mapping[int, Collective],
    timers: Mapping[int, HeapRow],
    counters: Mapping[int, Totals],
    capacities: Sequence[float],
    starts: Sequence[float],
    records: MutableSequence[float],
    finished: MutableSequence[float],
    now: float,
    until: float,
    stops: bool,
    capacities_changed: bool,
    max_work: int,
) -> tuple[int, float, int, int]:
    """Start transfers at ``now`` and simulate until ``until`` (seconds), or for about ``max_work`` table visits.

    The mappings are state tables, updated in place. A group is the flows on one route, and a hop is one of its links.
    ``filling`` is a heap of the links whose rates need recomputing, by bit/s per flow; ``endings`` is a heap of all
    links used so far, by the next completion of a flow that they limit; ``timers`` is a heap of the collectives, by the
    start of their next segments.

    ``starts`` has entries of three kinds: (``NEW_GROUP``, group, n, link 1, ..., link n), (``NEW_FLOW``, group, key,
    bits) and (``NEW_COLLECTIVE``, row, position in ``records``, number of routes). ``finished`` receives (key, time)
    once a transfer has sent its last bit. For a collective, the time is that of its last arrival. If ``stops`` is true,
    the simulation does not pass the instant of the first such entry.

    Returns (number of finished transfers, next event's time, index of a group with rate zero or 0, visits made).
    """
    totals = counters[0]
    totals.finished = stalled_group = 0
    totals.work = 1
    # Finish flows at their old rates first, so that rounding cannot stall a complete flow for a whole outage.
    has_endings = capacities_changed or (not len(starts) and totals.known_links > 0 and endings[1].key <= now)
    is_first = True
    while True:
        if has_endings:
            _finish_flows(
                links, groups, hops, flows, filling, endings, collectives, timers, totals, records, finished, now
            )
        if is_first:
            for position in range(1, capacities_changed * totals.known_links + 1):
                _open_link(links, filling, totals, endings[position].link)
            _read_starts(
                links,
                groups,
                hops,
                flows,
                filling,
                endings,
                collectives,
                timers,
                totals,
                capacities,
                starts,
                records,
                now,
            )
        while totals.timers and timers[1].key <= now < math.inf:
            index = timers[1].link
            _sift_down(timers, totals.timers, 1, index, math.inf)
            _start_segment(
                links, groups, hops, flows, filling, endings, collectives, totals, capacities, records, index, now
            )
            if not collectives[index].pending:
                _end_segment(collectives, timers, totals, records, finished, index)
        attempts = 0
        while totals.open_links:
            _open_dependent_links(links, groups, hops, filling, totals, attempts >= _LOCAL_ATTEMPTS)
            _fill_links(links, groups, hops, flows, filling, endings, totals, capacities, now)
            attempts += 1
        if attempts and totals.stalled_group:
            stalled_group = totals.stalled_group
        if stops and totals.finished and now < until:
            until = now
        now = endings[1].key if totals.known_links else math.inf
        has_endings = not totals.timers or now <= timers[1].key
        if not has_endings:
            now = timers[1].key
        if now > until or now == math.inf or totals.work > max_work:
            return totals.finished, now, stalled_group, totals.work
        is_first = False


def _read_starts(
    links: Mapping[int, Link],
    groups: Mapping[int, Group],
    hops: Mapping[int, Hop],
    flows: Mapping[int, Flow],
    filling: Mapping[int, HeapRow],
    endings: Mapping[int, HeapRow],
    collectives: Mapping[int, Collective],
    timers: Mapping[int, HeapRow],
    totals: Totals,
    capacities: Sequence[float],
    starts: Sequence[float],
    records: Sequence[float],
    now: float,
) -> None:
    at = 0
    while at < len(starts):
        index = int(starts[at + 1])
        if starts[at] == NEW_GROUP:
            length = int(starts[at + 2])
            groups[index].first_hop = totals.hops + 1
            groups[index].end_hop = totals.hops + 1 + length
            for offset in range(length):
                totals.hops += 1
                link_index = int(starts[at + 3 + offset])
                hops[totals.hops].link = link_index
                hops[totals.hops].group = index
                if not endings[link_index].position:
                    totals.known_links += 1
                    _place(endings, totals.known_links, link_index, math.inf)
            at += 3 + length
            continue
        if starts[at] == NEW_FLOW:
            row = _start_flow(
                links, groups, hops, flows, filling, endings, totals, capacities, index, starts[at + 3], now
            )
            flows[row].key = starts[at + 2]
            flows[row].collective = 0
        else:
            collective = collectives[index]
            collective.record = int(starts[at + 2])
            collective.routes = collective.record + 2 + 2 * int(records[collective.record + 1])
            collective.round = collective.routes + 5 * int(starts[at + 3])
            collective.arrived = collective.acknowledged = now
            if not timers[index].position:
                totals.timers += 1
                _place(timers, totals.timers, index, math.inf)
            _set_key(timers, totals.timers, index, now)
        at += 4


def _start_flow(
    links: Mapping[int, Link],
    groups: Mapping[int, Group],
    hops: Mapping[int, Hop],
    flows: Mapping[int, Flow],
    filling: Mapping[int, HeapRow],
    endings: Mapping[int, HeapRow],
    totals: Totals,
    capacities: Sequence[float],
    group_index: int,
    bits: float,
    now: float,
) -> int:
    """Add a flow of ``bits`` > 0 to a group, and return its row."""
    flow_index = totals.free_flow
    if flow_index:
        totals.free_flow = flows[flow_index].left
    else:
        flow_index = totals.flows = totals.flows + 1
    flow = flows[flow_index]
    group = groups[group_index]
    if not group.flows:
        group.rate = group.sent = 0.0
        group.since = now
    flow.bits = bits
    flow.left = flow.right = 0
    flow.goal = group.sent + group.rate * (now - group.since) + bits
    group.first_flow = _merge_flows(flows, group.first_flow, flow_index)
    rate = math.inf
    for hop_index in range(group.first_hop, group.end_hop):
        link_index = hops[hop_index].link
        free = 0.0 if links[link_index].flows else capacities[link_index]
        if free < rate:
            rate = free
            group.bottleneck = link_index
        _add_crossing(links[link_index], hops, hop_index, not group.flows)
    group.flows += 1
    totals.work += 2
    if rate:  # The flow has its links to itself, as in most collectives, so nothing else changes.
        group.rate = rate
        _set_key(endings, totals.known_links, group.bottleneck, _end_time(group, flow))
    else:
        _open_route(links, hops, filling, totals, group)
    return flow_index


def _start_segment(
    links: Mapping[int, Link],
    groups: Mapping[int, Group],
    hops: Mapping[int, Hop],
    flows: Mapping[int, Flow],
    filling: Mapping[int, HeapRow],
    endings: Mapping[int, HeapRow],
    collectives: Mapping[int, Collective],
    totals: Totals,
    capacities: Sequence[float],
    records: Sequence[float],
    index: int,
    now: float,
) -> None:
    """Start the messages of a collective's current segment. Those without bytes or links depart at once."""
    collective = collectives[index]
    collective.started = collective.departed = now
    in_flight = int(records[collective.record + 1])
    first = collective.round + 3
    for entry in range(first, first + 2 * int(records[collective.round + 1]), 2):
        route = collective.routes + 5 * int(records[entry])
        group_index = int(records[route])
        bits = 8.0 * ((int(records[entry + 1]) + in_flight - 1 - collective.part) // in_flight)
        totals.work += 1
        if bits and group_index:
            row = _start_flow(links, groups, hops, flows, filling, endings, totals, capacities, group_index, bits, now)
            flows[row].collective = index
            flows[row].route = route
            collective.pending += 1
        else:
            _record_departure(collective, records, route, now)


def _record_departure(collective: Collective, records: Sequence[float], route: int, time: float) -> None:
    """Account for a message whose last byte leaves at ``time``. An empty segment needs no acknowledgment."""
    collective.departed = max(collective.departed, time)
    time += records[route + 1]
    collective.arrived = max(collective.arrived, time)
    if records[collective.round + 2] > collective.part:
        time += records[route + 2]
    collective.acknowledged = max(collective.acknowledged, time)


def _end_segment(
    collectives: Mapping[int, Collective],
    timers: Mapping[int, HeapRow],
    totals: Totals,
    records: MutableSequence[float],
    finished: MutableSequence[float],
    index: int,
) -> None:
    """Schedule the segment after the one that a collective has just sent, or report the collective as finished."""
    collective = collectives[index]
    history = collective.record + 2
    records[history + 2 * collective.part] = collective.arrived
    records[history + 2 * collective.part + 1] = collective.acknowledged
    collective.part += 1
    if collective.part == records[collective.record + 1]:
        collective.part = 0
        collective.repeated += 1
    if collective.repeated == records[collective.round]:
        collective.repeated = 0
        collective.round += 3 + 2 * int(records[collective.round + 1])
    if not records[collective.round] or collective.acknowledged == math.inf:
        _report(
            totals, finished, records[collective.record], math.inf if records[collective.round] else collective.arrived
        )
        return
    # The segment waits for the same part of the previous round.
    has_bytes = records[collective.round + 2] > collective.part
    start = max(collective.departed, records[history + 2 * collective.part + has_bytes])
    _set_key(timers, totals.timers, index, start)


def _report(totals: Totals, finished: MutableSequence[float], key: float, time: float) -> None:
    finished[2 * totals.finished] = key
    finished[2 * totals.finished + 1] = time
    totals.finished += 1


def _finish_flows(
    links: Mapping[int, Link],
    groups: Mapping[int, Group],
    hops: Mapping[int, Hop],
    flows: Mapping[int, Flow],
    filling: Mapping[int, HeapRow],
    endings: Mapping[int, HeapRow],
    collectives: Mapping[int, Collective],
    timers: Mapping[int, HeapRow],
    totals: Totals,
    records: MutableSequence[float],
    finished: MutableSequence[float],
    now: float,
) -> None:
    """Remove the flows that end at ``now`` seconds, up to rounding, and report them or advance their collectives."""
    while totals.known_links and endings[1].key < math.inf:
        link_index = endings[1].link
        has_finished = False
        hop_index = links[link_index].first_hop
        while hop_index:
            group = groups[hops[hop_index].group]
            while group.bottleneck == link_index and group.flows:
                flow_index, flow = group.first_flow, flows[group.first_flow]
                left = (_end_time(group, flow) - now) * group.rate
                if left > RELATIVE_TOLERANCE * (flow.bits + group.rate * now):
                    break
                has_finished = True
                if flow.collective:
                    collective = collectives[flow.collective]
                    window_seconds = records[flow.route + 3] * (flow.bits / 8) - records[flow.route + 4]
                    _record_departure(collective, records, flow.route, max(now, collective.started + window_seconds))
                    collective.pending -= 1
                    if not collective.pending:
                        _end_segment(collectives, timers, totals, records, finished, flow.collective)
                else:
                    _report(totals, finished, flow.key, now)
                group.first_flow = _merge_flows(flows, flow.left, flow.right)
                flow.left, totals.free_flow = totals.free_flow, flow_index
                group.flows -= 1
                totals.work += 2
                for other in range(group.first_hop, group.end_hop):
                    _remove_crossing(links[hops[other].link], hops, other, not group.flows)
                _open_route(links, hops, filling, totals, group)
            hop_index = hops[hop_index].next  # An unlinked hop keeps its successor.
        if not has_finished:
            return
        _sift_down(endings, totals.known_links, 1, link_index, math.inf)


def _add_crossing(link: Link, hops: Mapping[int, Hop], hop_index: int, is_first: bool) -> None:
    """Count a new flow on ``link``. If it is its route's first, add ``hops[hop_index]`` to the link's route list."""
    link.flows += 1
    if is_first:
        hops[hop_index].previous, hops[hop_index].next = 0, link.first_hop
        hops[link.first_hop].previous = link.first_hop = hop_index


def _remove_crossing(link: Link, hops: Mapping[int, Hop], hop_index: int, is_last: bool) -> None:
    """Count one flow less on ``link``. If it was its route's last, drop ``hops[hop_index]`` from the link's routes."""
    link.flows -= 1
    if is_last:
        hop = hops[hop_index]
        hops[hop.next].previous = hop.previous
        if hop.previous:
            hops[hop.previous].next = hop.next
        else:
            link.first_hop = hop.next


def _open_route(
    links: Mapping[int, Link], hops: Mapping[int, Hop], filling: Mapping[int, HeapRow], totals: Totals, group: Group
) -> None:
    for hop_index in range(group.first_hop, group.end_hop):
        _open_link(links, filling, totals, hops[hop_index].link)


def _open_link(links: Mapping[int, Link], filling: Mapping[int, HeapRow], totals: Totals, link_index: int) -> None:
    """Queue a link in ``filling`` to have its flows' rates recomputed, unless it has no flows or is queued already."""
    if links[link_index].flows and not links[link_index].is_open:
        links[link_index].is_open = 1
        totals.open_links += 1
        filling[totals.open_links].link = link_index


def _open_dependent_links(
    links: Mapping[int, Link],
    groups: Mapping[int, Group],
    hops: Mapping[int, Hop],
    filling: Mapping[int, HeapRow],
    totals: Totals,
    follow_all: bool,
) -> None:
    """Extend ``filling``, the queue of links whose flows need new rates, by the links that those rates affect.

    A flow's whole route is added, transitively, if its bottleneck (with ``follow_all``, any of its links) is queued.
    """
    position = 0
    while position < totals.open_links:
        position += 1
        link_index = filling[position].link
        hop_index = links[link_index].first_hop
        while hop_index:
            group, hop_index = groups[hops[hop_index].group], hops[hop_index].next
            if follow_all or group.bottleneck == link_index:
                _open_route(links, hops, filling, totals, group)


def _fill_links(
    links: Mapping[int, Link],
    groups: Mapping[int, Group],
    hops: Mapping[int, Hop],
    flows: Mapping[int, Flow],
    filling: Mapping[int, HeapRow],
    endings: Mapping[int, HeapRow],
    totals: Totals,
    capacities: Sequence[float],
    now: float,
) -> None:
    """Recompute max-min fair rates on the links queued in ``filling``, and their next completion times in ``endings``.

    Links are saturated in order of bit/s per flow, assuming that flows whose bottleneck is not queued keep their rates.
    If that holds, the queue is emptied. Otherwise those bottlenecks are added to it for another call.
    """
    size = opened = totals.open_links
    totals.stalled_group = 0
    totals.work += size
    for position in range(size, 0, -1):
        link_index = filling[position].link
        link = links[link_index]
        unsettled, taken, hop_index = link.flows, 0.0, link.first_hop
        while hop_index:
            group, hop_index = groups[hops[hop_index].group], hops[hop_index].next
            group.is_settled = not links[group.bottleneck].is_open
            unsettled -= group.is_settled * group.flows
            taken += group.is_settled * group.flows * group.rate
            totals.work += 1
        link.is_stale, link.unsettled, link.spare = 0, unsettled, capacities[link_index] - taken
        link.share = max(0.0, link.spare / unsettled) if unsettled else 0.0
        _sift_down(filling, size, position, link_index, link.share)
    level = 0.0
    while size:
        link_index, end = filling[1].link, math.inf
        link = links[link_index]
        if link.unsettled and link.is_stale:
            link.is_stale, link.share = 0, max(link.share, link.spare / link.unsettled)
            _sift_down(filling, size, 1, link_index, link.share)
            continue
        if link.unsettled:
            if link.share > level * _TIE:  # Otherwise a tie: symmetric flows get exactly equal rates.
                level = link.share
            end = _saturate_link(links, groups, hops, flows, filling, totals, link_index, level, now)
        _sift_down(filling, size - 1, 1, filling[size].link, filling[size].key)
        filling[size].link = link_index
        size -= 1
        _set_key(endings, totals.known_links, link_index, end)
    if totals.open_links == opened:
        totals.open_links = 0
        for position in range(1, opened + 1):
            links[filling[position].link].is_open = 0


def _saturate_link(
    links: Mapping[int, Link],
    groups: Mapping[int, Group],
    hops: Mapping[int, Hop],
    flows: Mapping[int, Flow],
    filling: Mapping[int, HeapRow],
    totals: Totals,
    link_index: int,
    rate: float,
    now: float,
) -> float:
    """Assign ``rate`` bit/s to each flow on a link that has no final rate yet; return their earliest end in seconds."""
    end, hop_index = math.inf, links[link_index].first_hop
    while hop_index:
        group_index, hop_index = hops[hop_index].group, hops[hop_index].next
        group = groups[group_index]
        if group.is_settled:
            if group.rate > rate * _TIE:  # This link has become its bottleneck.
                _open_link(links, filling, totals, group.bottleneck)
            continue
        group.is_settled, group.bottleneck = 1, link_index
        if group.rate != rate:  # Flows with unchanged rates keep their end times exactly.
            group.sent += group.rate * (now - group.since)
            group.rate, group.since = rate, now
        if rate:
            end = min(end, _end_time(group, flows[group.first_flow]))
        else:
            totals.stalled_group = group_index
        for other in range(group.first_hop, group.end_hop):
            link = links[hops[other].link]
            link.unsettled -= group.flows
            link.spare -= group.flows * rate
            link.is_stale |= link.share > rate * _TIE
    return max(end, now)


def _end_time(group: Group, flow: Flow) -> float:
    return group.since + (flow.goal - group.sent) / group.rate


def _merge_flows(flows: Mapping[int, Flow], first: int, second: int) -> int:
    """Merge the skew heaps rooted at ``flows[first]`` and ``flows[second]``, and return the new root's index.

    The root is the flow with the fewest bits left to send (skew heaps: Sleator & Tarjan, SICOMP 15(1), 1986).
    """
    parent = 0  # Row 0 holds the root as its left child.
    while first and second:
        if flows[second].goal < flows[first].goal:
            first, second = second, first
        flows[parent].left = parent = first
        first, flows[parent].right = flows[parent].right, flows[parent].left
    flows[parent].left = first + second
    return flows[0].left


def _set_key(heap: Mapping[int, HeapRow], size: int, link: int, key: float) -> None:
    position = heap[link].position
    if key > heap[position].key:
        _sift_down(heap, size, position, link, key)
    elif key < heap[position].key:
        while position > 1 and key < heap[position // 2].key:
            _place(heap, position, heap[position // 2].link, heap[position // 2].key)
            position //= 2
        _place(heap, position, link, key)


def _sift_down(heap: Mapping[int, HeapRow], size: int, position: int, link: int, key: float) -> None:
    """Put ``link`` with priority ``key`` at ``position`` of a 1-based min-heap of ``size`` entries; sift it down."""
    while 2 * position <= size:
        child = 2 * position
        child += child < size and heap[child + 1].key < heap[child].key
        if key <= heap[child].key:
            break
        _place(heap, position, heap[child].link, heap[child].key)
        position = child
    _place(heap, position, link, key)


def _place(heap: Mapping[int, HeapRow], position: int, link: int, key: float) -> None:
    heap[position].link, heap[position].key, heap[link].position = link, key, position


#: The functions that :func:`advance` calls, which must be compiled with it.
SUBROUTINES = (
    _read_starts,
    _start_flow,
    _start_segment,
    _record_departure,
    _end_segment,
    _report,
    _finish_flows,
    _add_crossing,
    _remove_crossing,
    _open_route,
    _open_link,
    _open_dependent_links,
    _fill_links,
    _saturate_link,
    _end_time,
    _merge_flows,
    _set_key,
    _sift_down,
    _place,
)
