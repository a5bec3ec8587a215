"""Choose the test cases of each suite, from the markers beside each test alone.

``cover`` says which cases run at all, unless pytest gets ``--all-cases``:

- ``cover(n)`` keeps n cases, which use as many parameter values and pairs of values as they can. ``cover(0)`` leaves
  out a test or a single case.
- ``cover("values")`` and ``cover("pairs")`` keep enough cases to use every value, or every pair of values.
- ``cover(ids=[...])`` chooses only among the cases whose ID matches one of these regular expressions.

``slow`` moves a test or a case from ``make test`` to ``make test-slow``. ``slow(quick=n)`` leaves n cases behind.

``external`` marks a comparison with code or measurements that we did not write. ``cover`` never leaves one out.
"""

import heapq
import re
import zlib
from collections import defaultdict
from collections.abc import Hashable, Sequence
from itertools import combinations, count

import pytest

#: A case with one of these markers needs more than CI has, and is in neither suite.
_REQUIREMENTS = ("gpu", "root", "bench")
_STRENGTHS = {"values": 1, "pairs": 2}


def choose_cases(cases: Sequence[tuple[Hashable, ...]], limit: int | None = None) -> set[int]:
    """Return the indices of a greedy pairwise cover of ``cases``, or of its first ``limit`` members."""
    return set(_order_cases(cases)[:limit])


def _order_cases(cases: Sequence[tuple[Hashable, ...]]) -> list[int]:
    """Return the indices of a pairwise cover. Each case adds the most new values, and then the most new pairs."""
    covered: set[Hashable] = set()

    def rank(index: int) -> tuple[int, int, float, int]:
        values = set(enumerate(cases[index]))
        pairs = set(combinations(enumerate(cases[index]), 2))
        # A golden-ratio order breaks ties, so that a small sample spreads over the list instead of taking its head.
        return -len(values - covered), -len(pairs - covered), index * 0.618034 % 1, index

    waiting = sorted(map(rank, range(len(cases))))
    chosen: list[int] = []
    while waiting:  # A case's gain can only shrink, so one whose rank is still current is the best.
        known = heapq.heappop(waiting)
        if (current := rank(index := known[-1])) == known:
            chosen.append(index)
            covered.update(enumerate(cases[index]), combinations(enumerate(cases[index]), 2))
        elif any(current[:2]):
            heapq.heappush(waiting, current)
    return chosen


def cover_cases(cases: Sequence[tuple[Hashable, ...]], strength: int) -> set[int]:
    """Return the indices of cases that contain every value (``strength`` 1) or every pair of values (2)."""
    assert strength in (1, 2)
    ordered = _order_cases(cases)
    if strength == 2:
        return set(ordered)
    values = {value for case in cases for value in enumerate(case)}
    samples = (ordered[:limit] for limit in count(max(len(set(column)) for column in zip(*cases, strict=True))))
    return next(set(chosen) for chosen in samples if {value for i in chosen for value in enumerate(cases[i])} == values)


def find_uncovered_cases(items: Sequence[pytest.Item]) -> set[pytest.Item]:
    """Return the cases that their ``cover`` markers leave out."""
    marked = [item for item in items if item.get_closest_marker("cover") and not _has_marker(item, "external")]
    kept = set()
    for cases in _group_by_test([item for item in marked if _is_eligible(item)]):
        match cases[0].get_closest_marker("cover").args:
            case ():
                kept.update(cases)
            case (str(strength),):
                kept.update(cases[index] for index in cover_cases(_identify(cases), _STRENGTHS[strength]))
            case (limit,):
                kept.update(limit_cases(cases, limit))
    return {item for item in marked if item not in kept and not _has_marker(item, *_REQUIREMENTS)}


def limit_cases(cases: list[pytest.Function], limit: int) -> set[pytest.Function]:
    """Return cases that use as many values as they can, and each method before a second variant of any.

    The order starts at another case for each test, so that tests of the same list keep different variants.
    """
    start = zlib.crc32(cases[0].originalname.encode()) % len(cases)
    cases = cases[start:] + cases[:start]
    methods = [re.split(r"\W", case.callspec.id)[0] for case in cases]
    keys = [(*values, method) for values, method in zip(_identify(cases), methods, strict=True)]
    return {cases[index] for index in choose_cases(keys, limit)}


def release_quick_cases(items: Sequence[pytest.Item]) -> None:
    """Remove the marker ``slow(quick=n)`` from n cases of each test, among those that have no other ``slow``."""
    shared = [item for item in items if all(marker.kwargs for marker in item.iter_markers("slow"))]
    for cases in _group_by_test([item for item in shared if _has_marker(item, "slow")]):
        marker = cases[0].get_closest_marker("slow")
        for index in choose_cases(_identify(cases), marker.kwargs["quick"]):
            cases[index].own_markers.remove(marker)


def _has_marker(item: pytest.Item, *names: str) -> bool:
    return any(map(item.get_closest_marker, names))


def _is_eligible(item: pytest.Item) -> bool:
    return all(
        marker.args != (0,) and any(re.search(pattern, item.callspec.id) for pattern in marker.kwargs.get("ids", [""]))
        for marker in item.iter_markers("cover")
    )


def _group_by_test(items: Sequence[pytest.Item]) -> list[list[pytest.Function]]:
    """Return the cases of each parametrized test that the suites can run."""
    tests = defaultdict(list)
    for item in items:
        if not _has_marker(item, *_REQUIREMENTS):
            tests[item.nodeid.partition("[")[0]].append(item)
    return list(tests.values())


def _identify(cases: Sequence[pytest.Function]) -> list[tuple[int, ...]]:
    # Parameter values need not be hashable, but pytest passes the same objects to every case.
    return [tuple(map(id, case.callspec.params.values())) for case in cases]
