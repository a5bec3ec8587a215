"""Check that versions, dependency pins and the paths in the documentation match the repository."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from packaging.requirements import Requirement

import simdist
from tests.pages.blocks import PAGES

ROOT = Path(__file__).parents[1]
PROJECT = (ROOT / "pyproject.toml").read_text("utf-8")
CONSTRAINTS = [
    Requirement(line) for line in (ROOT / "constraints.txt").read_text("utf-8").splitlines() if not line.startswith("#")
]


def normalize_name(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def test_versions_agree() -> None:
    assert 'dynamic = ["version"]' in PROJECT, "define the version only in simdist/__init__.py"
    assert re.search(
        rf"^## {re.escape(simdist.__version__)}\b", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE
    )


def test_the_package_requires_the_python_that_make_installs() -> None:
    python = (ROOT / ".python-version").read_text("utf-8").strip()
    assert f'requires-python = ">={python},' in PROJECT


@pytest.mark.slow
def test_direct_dependencies_are_pinned() -> None:
    wanted = [Requirement(text) for text in re.findall(r'"([A-Za-z][\w.-]*(?:>=[\d.]+)?)",?', dependencies())]
    assert len(wanted) > 15
    pins: dict[str, str] = {}
    for pin in CONSTRAINTS:
        (specifier,) = pin.specifier
        assert specifier.operator == "==", pin
        assert "+" not in specifier.version, f"{pin}: a local tag exists on one machine only"
        assert normalize_name(pin.name) not in pins, f"{pin} is pinned twice"
        pins[normalize_name(pin.name)] = specifier.version
    for requirement in wanted:
        assert normalize_name(requirement.name) in pins, f"{requirement} has no pin"
        assert requirement.specifier.contains(pins[normalize_name(requirement.name)]), requirement


def dependencies() -> str:
    """Return the dependency lists in pyproject.toml, without simdist's own extras."""
    start = PROJECT.index("dependencies = [")
    return re.sub(r'"simdist-testbed\[.*?\]"', "", PROJECT[start : PROJECT.index("[project.scripts]")])


@pytest.mark.slow
@pytest.mark.parametrize("page", [*PAGES, "CHANGELOG.md"])
def test_cited_paths_exist(page: str) -> None:
    cited = re.findall(r"`((?:simdist|tests|scenarios|docs|analysis)/[\w./]*)`", (ROOT / page).read_text("utf-8"))
    assert [path for path in cited if not (ROOT / path).exists()] == []


def test_architecture_page_matches_packages() -> None:
    """The page gives paths relative to ``simdist/_src/`` and must list every package."""
    cited = set(re.findall(r"`([\w/]+(?:/|\.py))`", (ROOT / "docs" / "architecture.md").read_text("utf-8")))
    assert [path for path in cited if not (ROOT / "simdist/_src" / path).exists() and not (ROOT / path).exists()] == []
    assert {f"{file.parent.name}/" for file in ROOT.glob("simdist/_src/*/__init__.py")} <= cited
