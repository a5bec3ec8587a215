"""The page on slow links quotes the generated tables of its three studies."""

import re

import pytest

from analysis.findings.intervals.design import BEST_RECIPE
from tests.pages.blocks import ROOT
from tests.pages.measured_settings import find_best_recipe
from tests.pages.test_measured_settings import read_table

PAGE = "docs/findings/slow_links.md"
INTERVALS = "analysis/findings/intervals/tables.md"
RECIPES = "analysis/findings/recipes/tables.md"
TOKEN_BUDGETS = "analysis/findings/token_budgets/tables.md"
FIGURE = re.compile(r"\d+\.\d{3}\b|\d+\.\d%|\d[\d.]* (?:kB|[MG]bit/s)\b")


def read_text(file: str) -> str:
    return (ROOT / file).read_text(encoding="utf-8")


def read_break_evens(latency: str) -> dict[str, str]:
    """Return where each arm of the interval study beats one site, to the loss of half the budget."""
    section = read_text(INTERVALS).partition(f"after 720 steps, {latency} apart")[2].partition("\n#")[0]
    return dict(re.findall(r"(?m)^\| (.+?) \| (.*?) \|", section))


def test_each_interval_has_its_own_results() -> None:
    near = read_break_evens("1ms")
    far = read_break_evens("30ms")
    endings = {label: [sent, loss] for label, loss, sent, *_ in read_table(INTERVALS, "| arm | final loss (seeds) |")}
    for label, *cells in read_table(PAGE, "| method and interval |"):
        assert cells == [*endings[label], near[label], far[label]]


def test_each_recipe_has_its_own_results() -> None:
    results = read_table(RECIPES, "| method | final loss (seeds) |")
    endings = {label: [sent, loss] for label, loss, _, sent, _ in results}
    for label, *cells in read_table(PAGE, "| method | slow link per step |"):
        assert cells == endings[label]


@pytest.mark.slow
def test_the_interval_study_runs_the_best_recipe() -> None:
    assert find_best_recipe() == BEST_RECIPE


@pytest.mark.parametrize(
    ("start", "end", "tables"),
    [
        ("# My link", "## What to compress", INTERVALS),
        ("## What to compress", "## Other local methods", RECIPES),
        ("## Other local methods", "## Limits", TOKEN_BUDGETS),
    ],
)
def test_every_figure_is_in_the_tables_of_its_study(start: str, end: str, tables: str) -> None:
    section = " ".join(read_text(PAGE).partition(start)[2].partition(end)[0].split())
    quoted = set(FIGURE.findall(section))
    assert len(quoted) > 5
    assert not quoted - set(FIGURE.findall(read_text(tables)))
