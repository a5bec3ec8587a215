"""The built package works without a clone, and its name is used consistently (``simdist`` on PyPI is unrelated)."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path
from typing import Any

import pytest

from simdist import __version__
from simdist._src.base.errors import DISTRIBUTION
from simdist._src.base.files.yaml_io import parse_yaml

ROOT = Path(__file__).parents[1]


@pytest.mark.slow
def test_extras_are_those_of_this_project_wherever_they_are_named() -> None:
    """Else pip would install a stranger's package."""
    files = [ROOT / "pyproject.toml", ROOT / "README.md", *ROOT.glob("simdist/**/*.py"), *ROOT.glob("docs/*.md")]
    named = {name for file in files for name in re.findall(r"([\w-]*simdist[\w-]*)\[", file.read_text("utf-8"))}
    assert named == {DISTRIBUTION}


def test_it_is_cited_by_its_version() -> None:
    cited = parse_yaml((ROOT / "CITATION.cff").read_text(encoding="utf-8"), "CITATION.cff")
    assert cited["version"] == __version__


@pytest.mark.slow
def test_a_wheel_made_of_the_source_archive_leads_to_a_first_run(tmp_path: Path) -> None:
    build = [sys.executable, "-m", "hatchling", "build", "-d", str(tmp_path)]
    subprocess.run([*build, "-t", "sdist"], cwd=ROOT, check=True, capture_output=True)
    (archive,) = tmp_path.glob("*.tar.gz")
    with tarfile.open(archive) as sources:
        sources.extractall(tmp_path, filter="data")
    subprocess.run([*build, "-t", "wheel"], cwd=tmp_path / archive.name.removesuffix(".tar.gz"), check=True)
    (wheel,) = tmp_path.glob("*.whl")
    assert wheel.name.startswith(DISTRIBUTION.replace("-", "_"))
    installed, empty = tmp_path / "installed", tmp_path / "empty"
    zipfile.ZipFile(wheel).extractall(installed)
    empty.mkdir()

    def simdist(*words: str) -> Any:
        command = [sys.executable, "-m", "simdist", *words]
        environment = {**os.environ, "PYTHONPATH": str(installed)}
        return subprocess.run(command, cwd=empty, env=environment, check=True, capture_output=True, text=True).stdout

    simdist("init", "examples")
    simdist("init", "docs")
    assert (empty / "docs" / "images" / "time_vs_bandwidth.png").is_file()
    assert not (empty / "docs" / "generator").exists()
    assert (empty / "docs" / "reference.md").read_bytes() == (ROOT / "docs" / "reference.md").read_bytes()
    run = json.loads(simdist("run", "scenarios/quickstart.py", "--set=steps=2", "--json"))
    assert run["status"] == "done"
    assert str(installed) in json.loads(simdist("doctor", "--json"))["simdist"]
