"""Choose the cases of parametrized tests that ``make test`` runs. ``make test-slow`` runs the others.

By default, a test keeps enough cases to cover every pair of parameter values. ``@pytest.mark.sample(n)`` limits an
expensive test to n cases, which cover as many values and pairs as they can.
"""

from collections import defaultdict
from collections.abc import Hashable, Sequence
from itertools import combinations

import pytest


def choose_cases(cases: Sequence[tuple[Hashable, ...]], limit: int | None = None) -> set[int]:
    """Return the indices of a greedy pairwise cover of ``cases``, or of its first ``limit`` members."""
    values = [set(enumerate(case)) for case in cases]
    pairs = [set(combinations(enumerate(case), 2)) for case in cases]
    # A golden-ratio order breaks ties, so that a small sample spreads over the list instead of taking its head.
    waiting = sorted(range(len(cases)), key=lambda index: index * 0.618034 % 1)
    chosen: set[int] = set()
    while waiting and len(chosen) != limit:
        best = max(waiting, key=lambda index: (len(values[index]), len(pairs[index])))
        chosen.add(best)
        for index in waiting:
            if index != best:
                values[index] -= values[best]
                pairs[index] -= pairs[best]
        waiting = [index for index in waiting if index != best and (values[index] or pairs[index])]
    return chosen


def mark_unsampled_as_slow(items: Sequence[pytest.Item]) -> None:
    """Mark the cases outside each test's sample as slow. Cases that need a GPU or root are in neither suite."""
    tests = defaultdict(list)
    for item in items:
        if hasattr(item, "callspec") and not any(map(item.get_closest_marker, ("slow", "gpu", "root"))):
            tests[item.nodeid.partition("[")[0]].append(item)
    for cases in tests.values():
        marker = cases[0].get_closest_marker("sample")
        if marker is None and len([*cases[0].iter_markers("parametrize")]) < 3:
            continue  # with two parameters, every case is a pair of its own
        # Parameter values need not be hashable, but pytest passes the same objects to every case.
        keys = [tuple(map(id, case.callspec.params.values())) for case in cases]
        chosen = choose_cases(keys, marker.args[0] if marker else None)
        for index, case in enumerate(cases):
            if index not in chosen:
                case.add_marker(pytest.mark.slow)
