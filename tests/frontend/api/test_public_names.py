"""The top-level package exports every public name, documented and typed without a mypy plugin."""

from __future__ import annotations

import ast
import inspect
import os
import subprocess
import sys
from pathlib import Path

import pytest

import simdist

ROOT = Path(__file__).parents[3]


def test_type_checking_imports_match_the_exports() -> None:
    tree = ast.parse((ROOT / "simdist" / "__init__.py").read_text())
    [told] = [node for node in tree.body if isinstance(node, ast.If)]
    names = [(node.module, name.name) for node in told.body if isinstance(node, ast.ImportFrom) for name in node.names]
    assert sorted(names) == sorted((place, name) for place, names in simdist._PLACES.items() for name in names)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in simdist.__all__ if name != "__version__"])
def test_every_export_exists_and_is_documented(name: str) -> None:
    assert name in dir(simdist)
    assert inspect.getdoc(getattr(simdist, name))


@pytest.mark.slow
@pytest.mark.cover(0)
def test_user_file_passes_strict_mypy_without_a_plugin(tmp_path: Path) -> None:
    # The file uses no types of these large packages, and analyzing them would take most of the time.
    unused = ("mlflow", "numba", "ray", "scipy", "sklearn", "sympy", "tensorboard", "trackio", "transformers", "wandb")
    sections = ",".join(f"{name}.*" for name in unused)
    (tmp_path / "mypy.ini").write_text(f"[mypy]\n[mypy-{sections}]\nfollow_imports = skip\n")
    done = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", "--config-file", "mypy.ini", Path(__file__).with_name("typed.py")],
        # found as an installed package is: with its types, without its errors
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout
