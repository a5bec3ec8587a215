"""Measure the cases in :mod:`.cases` on throttled, delayed links (needs root; about 25 minutes)."""

from __future__ import annotations

import datetime
import json
import os
import platform
import statistics
from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter

import torch

from analysis.fidelity.far_links.cases import REPEATS, REST, Case, Measured, all_cases, append, read
from analysis.fidelity.real_links import on_host
from analysis.fidelity.real_links.links import Hosts


def measure() -> None:
    """Measure the requested cases that are missing from the file, and append them.

    Raises:
        InputError: if this machine cannot throttle links (see :class:`Hosts`).
        RunError: if a process fails or hangs.
    """
    known = {found.case for found in read()}
    wanted = sorted((case for case in all_cases() if case not in known), key=attrgetter("links"))
    for links, group in groupby(wanted, key=attrgetter("links")):
        cases = list(group)
        append(measured(cases))
        print(f"{links}: {len(cases)} cases", flush=True)


def measured(cases: Sequence[Case]) -> list[Measured]:
    """Measure cases with the same link settings in one launch."""
    [(members, upload, download, delay, connections)] = {case.links for case in cases}
    load = os.getloadavg()[0]
    orders = json.dumps([(case.op, case.payload_bytes, REPEATS, case.late) for case in cases])
    # Leave time for the agreed start time to travel around the ring.
    ahead = on_host.AHEAD + 4 * members * delay + (REST if connections == "rested" else 0.0)
    kinds = {"cold": connections == "rested", "fair": connections != "long queue"}
    with Hosts(members, upload, download_bits=download, delay=delay, **kinds) as hosts:
        seen_by_host = hosts.launch(_SCRIPT, [orders, str(ahead)], timeout=1200)
    return [_merged(case, seen, load) for case, *seen in zip(cases, *seen_by_host, strict=True)]


_SCRIPT = on_host.HERE


def _merged(case: Case, seen: Sequence[on_host.Seen], load: float) -> Measured:
    last = [max(starts) for starts in zip(*(host["starts"] for host in seen), strict=True)]
    ends = [max(those) for those in zip(*(host["ends"] for host in seen), strict=True)]
    seconds = tuple(end - start for end, start in zip(ends, last, strict=True))
    busy = sum(host["cpu_seconds"] for host in seen) / statistics.median(seconds) / (os.cpu_count() or 1)
    return Measured(
        case=case,
        seconds=seconds,
        sent_bytes=round(sum(host["tx_bytes"] for host in seen)),
        cpu_share=round(busy, 3),
        load=round(load, 1),
        date=datetime.date.today().isoformat(),
        kernel=platform.release(),
        torch=torch.__version__,
    )
