"""The suites' selection of test cases covers what it promises, and their durations add up by file."""

from itertools import combinations, product

import pytest

from tests.sampling import choose_cases, cover_cases, find_uncovered_cases, release_quick_cases
from tests.slowest_files import sum_by_file

GRID = list(product(range(6), "abcd", "xyz", (False, True)))


def collect_pairs(cases):
    return {pair for case in cases for pair in combinations(enumerate(case), 2)}


def test_sample_covers_every_pair():
    sample = [GRID[index] for index in choose_cases(GRID)]
    assert collect_pairs(sample) == collect_pairs(GRID)
    assert len(sample) < len(GRID) / 4


def test_limited_sample_covers_values_first():
    sample = [GRID[index] for index in choose_cases(GRID, limit=6)]
    assert len(sample) == 6
    assert [len(set(column)) for column in zip(*sample, strict=True)] == [6, 4, 3, 2]


def test_a_cover_has_every_value_or_every_pair():
    ragged = [case for case in GRID if case[0] < 2 or case[1] == "a"]
    for grid in (GRID, ragged):
        sample = [grid[index] for index in cover_cases(grid, 1)]
        assert [set(column) for column in zip(*sample, strict=True)] == [set(c) for c in zip(*grid, strict=True)]
        assert len(sample) < 10
        assert collect_pairs(grid[index] for index in cover_cases(grid, 2)) == collect_pairs(grid)


MARKED = """
import pytest

each = lambda name: pytest.mark.parametrize(name, range(3))

@pytest.mark.slow(quick=2)
@pytest.mark.cover("pairs")
@each("a")
@each("b")
@each("c")
def test_grid(a, b, c): pass

@each("a")
@each("b")
def test_pairs(a, b): pass

@pytest.mark.cover(ids=["^1$"])
@each("a")
def test_kept(a): pass

@pytest.mark.cover(0)
def test_variant(): pass

@pytest.mark.cover(3)
@pytest.mark.parametrize("method", ["a 1", "a 2", "a 3", "a 4", "b", "c 1", "c 2"])
def test_limited(method): pass

@pytest.mark.slow(quick=2)
@pytest.mark.cover("values")
@pytest.mark.parametrize(
    "a", [pytest.param(name, marks=getattr(pytest.mark, name)) for name in ("slow", "external", "gpu")]
    + [pytest.param("left out", marks=pytest.mark.cover(0))]
)
def test_own_markers(a): pass

@pytest.mark.external
@pytest.mark.cover(0)
def test_external(): pass
"""


@pytest.mark.slow
def test_markers_select_the_cases_of_each_suite(pytester):
    pytester.makeini("[pytest]\nmarkers =\n cover\n external\n gpu\n slow")
    items = pytester.getitems(MARKED)
    redundant = find_uncovered_cases(items)
    kept = [item for item in items if item not in redundant]
    release_quick_cases(kept)
    grid = [item for item in kept if item.originalname == "test_grid"]
    assert len(grid) < 14
    assert collect_pairs(tuple(item.callspec.params.values()) for item in grid) == collect_pairs(
        product(range(3), repeat=3)
    )
    assert sum(item.get_closest_marker("slow") is None for item in grid) == 2
    assert sum(item.originalname == "test_pairs" for item in kept) == 9
    assert [item.name for item in kept if item.originalname in ("test_kept", "test_variant")] == ["test_kept[1]"]
    assert [item.callspec.id[0] for item in kept if item.originalname == "test_limited"] == ["a", "b", "c"]
    own = {item.callspec.id: not item.get_closest_marker("slow") for item in kept if "own_markers" in item.name}
    assert own == {"slow": False, "external": True, "gpu": False}
    assert kept[-1].name == "test_external"


def test_durations_add_up_by_file_over_reports(tmp_path):
    for name, cases in {"quick": [("a.py", 1), ("b.py", 2)], "slow": [("a.py", 4), ("a.py", 0.5)]}.items():
        rows = "".join(f'<testcase file="{file}" time="{time}"/>' for file, time in cases)
        (tmp_path / name).write_text(f"<testsuites><testsuite>{rows}</testsuite></testsuites>")
    assert sum_by_file(tmp_path.iterdir()).most_common() == [("a.py", 5.5), ("b.py", 2)]
