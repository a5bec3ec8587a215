"""Check the documentation's links, layout, tables and navigation. ``tests/pages`` checks its code blocks."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from simdist.codecs import codecs
from simdist.commands.catalogue import list_components
from simdist.commands.list_command import CATALOG_FILE, render_catalog
from simdist.commands.reference import COMPONENT_CHAPTERS, NO_EFFECT_CONDITIONS, render_reference
from simdist.commands.shell_completion import scenario_keys
from simdist.scenario import COMPRESSION, OPTIMIZER, Scenario
from simdist.scenario.schema_docs import describe_settings
from tests.pages.blocks import PAGES

ROOT = Path(__file__).parents[1]
HANDWRITTEN = [*(page for page in PAGES if page != "docs/reference.md"), "CHANGELOG.md", "analysis/findings/design.md"]
_LINK = re.compile(r"\]\(([^)\s]+)\)")
_UNBREAKABLE = re.compile(r"\|.*|\s*[(!]?\[[^\]]*\]\(\S+\)\S*")
_CARD = re.compile(r"\bcards?\s+\d", re.IGNORECASE)
_TEXT = {".py", ".md", ".json", ".j2", ".js", ".yml"}


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub gives a page's headings."""
    found = set()
    for line in page.read_text(encoding="utf-8").splitlines():
        if line.startswith("#"):
            heading = re.sub(r"[^\w\- ]", "", line.lstrip("#").strip().lower())
            found.add(heading.replace(" ", "-"))
    return found


@pytest.mark.parametrize("page", [*HANDWRITTEN, "docs/reference.md"])
def test_links_resolve(page: str) -> None:
    path = ROOT / page
    for link in _LINK.findall(path.read_text(encoding="utf-8")):
        if re.match(r"\w+:", link):
            continue
        where, _, anchor = link.partition("#")
        target = (path.parent / where) if where else path
        assert target.exists(), link
        if anchor and target.suffix == ".md":
            assert anchor in anchors(target), link


@pytest.mark.parametrize("page", HANDWRITTEN)
def test_lines_fit_120_columns(page: str) -> None:
    """Table rows and lines that hold only one link cannot be wrapped."""
    lines = enumerate((ROOT / page).read_text(encoding="utf-8").splitlines(), 1)
    assert [number for number, line in lines if len(line) > 120 and not _UNBREAKABLE.fullmatch(line)] == []


def test_no_card_citations() -> None:
    """Cite the paper instead: numbered design cards are not part of the repository."""
    files = [file for folder in ("simdist", "docs") for file in (ROOT / folder).rglob("*") if file.suffix in _TEXT]
    assert [str(file.relative_to(ROOT)) for file in files if _CARD.search(file.read_text(encoding="utf-8"))] == []


def test_navigation_lists_every_page() -> None:
    nav = (ROOT / "docs" / "mkdocs.yml").read_text(encoding="utf-8").partition("\nnav:")[2]
    assert set(re.findall(r"docs/\S+\.md", nav)) == {page for page in PAGES if page.startswith("docs/")}


def read_catalog_rows() -> list[list[str]]:
    """Return the cells of the catalog's table of methods, without its header."""
    text = (ROOT / "docs" / "catalogue.md").read_text(encoding="utf-8")
    table = text[text.index("| Method |") :].partition("\n\n")[0]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()[2:]]


def test_catalog_lists_every_optimizer_and_compression() -> None:
    named = {name for method, *_ in read_catalog_rows() for name in re.findall("`([a-z0-9_]+)`", method)}
    assert {name for kind in (OPTIMIZER, COMPRESSION) for name, _ in kind.load_registry().items()} <= named
    assert {rule.model_fields["weight_decay"].default for _, rule in OPTIMIZER.load_registry().items()} == {0.0}


def test_catalog_defaults_match_code() -> None:
    kinds: dict[str, dict[str, Any]] = {
        "": dict(OPTIMIZER.load_registry().items()),
        "compression ": dict(COMPRESSION.load_registry().items()),
        "codec ": dict(codecs.items()),
    }
    compared = 0
    for method, *_, defaults in read_catalog_rows():
        named = re.fullmatch(r"(|compression |codec )`(\w+)`", method)
        for settings in re.findall(r"`(\w+: [^`]+)`", defaults) if named else ():
            for key, value in yaml.safe_load(f"{{{settings}}}").items():
                default = kinds[named[1]][named[2]].model_fields[key].default
                assert (list(default) if isinstance(default, tuple) else default) == value, (method, key)
                compared += 1
    assert compared > 40


def test_generated_reference_is_current() -> None:
    """Run ``make reference`` if this fails."""
    assert (ROOT / "docs" / "reference.md").read_text(encoding="utf-8") == render_reference()
    assert json.loads(CATALOG_FILE.read_text(encoding="utf-8")) == json.loads(render_catalog())


def test_every_setting_is_documented() -> None:
    things = [Scenario, *(thing for _, _, kind in COMPONENT_CHAPTERS for _, thing in kind.load_registry().items())]
    things += [thing for _, thing in codecs.items()]
    assert [(thing.__name__, key.name) for thing in things for key in describe_settings(thing) if not key.meaning] == []


def test_readme_is_short() -> None:
    assert len((ROOT / "README.md").read_text(encoding="utf-8").splitlines()) <= 150


def test_symbols_and_idle_keys_name_existing_settings() -> None:
    common = {key.name for key in describe_settings(Scenario)}
    assert NO_EFFECT_CONDITIONS.keys() <= {
        *common,
        *(key.partition("=")[0] for key in scenario_keys()),
        "schedule.outer",
    }
    rows = re.findall(r"(?m)^\| `(\w+)` .*\|([^|]*)\|$", (ROOT / "docs" / "symbols.md").read_text(encoding="utf-8"))
    assert len(rows) > 15
    for method, keys in rows:
        own = {key for name, thing in list_components() if name == method for key in thing.model_fields}
        assert {key.rpartition(".")[2] for key in {*re.findall("`(.*?)`", keys)} - common} <= own, method
