"""The guides are true where a machine can tell: links lead somewhere, and every row of what is supported has a test.

Code and commands on them are held by ``tests/pages``.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from simdist.codecs import codecs
from simdist.commands.catalogue import named
from simdist.commands.completing import scenario_keys
from simdist.commands.listing import WRITTEN, written_anew
from simdist.commands.reference import CHOSEN, IDLE, reference
from simdist.scenario import COMPRESSION, OPTIMIZER, Scenario
from simdist.scenario.describing import keys_of
from tests.models.layers import LAYERS
from tests.models.losses import LOSSES
from tests.pages.blocks import PAGES

ROOT = Path(__file__).parents[1]
_LINK = re.compile(r"\]\(([^)\s]+)\)")
_TEST = re.compile(r"`([\w/]+\.py): (.+)`$")


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives a page's headings."""
    found = set()
    for line in page.read_text(encoding="utf-8").splitlines():
        if line.startswith("#"):
            heading = re.sub(r"[^\w\- ]", "", line.lstrip("#").strip().lower())
            found.add(heading.replace(" ", "-"))
    return found


@pytest.mark.parametrize("page", PAGES)
def test_links_of_a_page_lead_somewhere(page: str) -> None:
    path = ROOT / page
    for link in _LINK.findall(path.read_text(encoding="utf-8")):
        if re.match(r"\w+:", link):
            continue
        where, _, anchor = link.partition("#")
        target = (path.parent / where) if where else path
        assert target.exists(), link
        if anchor and target.suffix == ".md":
            assert anchor in anchors(target), link


def rows(page: str) -> list[list[str]]:
    """The rows of a page's tables whose last column is a test."""
    found, tested = [], False
    for line in (ROOT / page).read_text(encoding="utf-8").splitlines():
        cells = [cell.strip() for cell in line.strip("|").split("|")] if line.startswith("|") else []
        if not cells:
            tested = False
        elif cells[-1] == "test":
            tested = True
        elif tested and set(line) - set("|- :"):
            found.append(cells)
    return found


@pytest.mark.parametrize(
    ("page", "least"), [("docs/models.md", 60), ("docs/reliability.md", 15), ("docs/catalogue.md", 20)]
)
def test_every_row_of_what_is_promised_names_a_test_that_is_there(page: str, least: int) -> None:
    assert len(rows(page)) > least
    for cells in rows(page):
        match = _TEST.match(cells[-1])
        assert match is not None, cells
        path = ROOT / "tests" / match[1]
        assert path.exists(), cells
        if match[2] in LAYERS and path.name == "test_layers.py":
            continue
        if match[2] in LOSSES and path.name == "test_losses.py":
            continue
        assert match[2] in path.read_text(encoding="utf-8"), cells


def test_the_catalogue_has_every_optimizer_and_compression() -> None:
    named = {name for method, *_ in rows("docs/catalogue.md") for name in re.findall("`([a-z0-9_]+)`", method)}
    assert {name for kind in (OPTIMIZER, COMPRESSION) for name, _ in kind.filled().items()} <= named
    assert {rule.model_fields["weight_decay"].default for _, rule in OPTIMIZER.filled().items()} == {0.0}


def test_the_catalogues_defaults_are_those_of_the_code() -> None:
    """Settings in the column of our defaults, as ``simdist list NAME`` shows them."""
    kinds: dict[str, dict[str, Any]] = {
        "": dict(OPTIMIZER.filled().items()),
        "compression ": dict(COMPRESSION.filled().items()),
        "codec ": dict(codecs.items()),
    }
    compared = 0
    for method, _, _, ours, *_ in rows("docs/catalogue.md"):
        named = re.fullmatch(r"(|compression |codec )`(\w+)`", method)
        for settings in re.findall(r"`(\w+: [^`]+)`", ours) if named else ():
            for key, value in yaml.safe_load(f"{{{settings}}}").items():
                default = kinds[named[1]][named[2]].model_fields[key].default
                assert (list(default) if isinstance(default, tuple) else default) == value, (method, key)
                compared += 1
    assert compared > 40


def test_the_reference_is_that_of_the_settings() -> None:
    """Else write it anew: make reference."""
    assert (ROOT / "docs" / "reference.md").read_text(encoding="utf-8") == reference()
    assert json.loads(WRITTEN.read_text(encoding="utf-8")) == json.loads(written_anew())


def test_every_setting_says_what_it_changes() -> None:
    things = [Scenario, *(thing for _, _, kind in CHOSEN for _, thing in kind.filled().items())]
    things += [thing for _, thing in codecs.items()]
    assert [(thing.__name__, key.name) for thing in things for key in keys_of(thing) if not key.meaning] == []


def test_the_readme_is_one_screen() -> None:
    assert len((ROOT / "README.md").read_text(encoding="utf-8").splitlines()) <= 150


def test_every_promise_of_safety_names_the_test_that_holds_it() -> None:
    assert rows("SECURITY.md")
    for *_, test in rows("SECURITY.md"):
        match = _TEST.match(test)
        assert match is not None, test
        assert f"def {match[2]}(" in (ROOT / "tests" / match[1]).read_text(encoding="utf-8"), test


def test_symbols_and_idle_keys_lead_to_keys_that_there_are() -> None:
    common = {key.name for key in keys_of(Scenario)}
    assert IDLE.keys() <= {*common, *(key.partition("=")[0] for key in scenario_keys()), "schedule.outer"}
    rows = re.findall(r"(?m)^\| `(\w+)` .*\|([^|]*)\|$", (ROOT / "docs" / "symbols.md").read_text(encoding="utf-8"))
    assert len(rows) > 15
    for method, keys in rows:
        own = {key for name, thing in named() if name == method for key in thing.model_fields}
        assert {key.rpartition(".")[2] for key in {*re.findall("`(.*?)`", keys)} - common} <= own, method
