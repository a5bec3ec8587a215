"""A user file can import its sibling modules, like a script, but never the siblings of another file."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from simdist._src.base.settings.registry import load_file
from simdist._src.models.callables import import_path_of, resolve_callable
from simdist._src.runs.scenario.loading import load_scenario
from simdist.errors import InputError


def written(folder: Path, **files: str) -> Path:
    """Write files, ``a__b`` for ``a/b.py``, and return the folder."""
    for name, text in files.items():
        path = folder / f"{name.replace('__', '/', 1) if not name.startswith('__') else name}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return folder


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "files"),
    [
        ("from model import found", {"model": "found = 5"}),
        ("import model; found = model.found", {"model": "from other import found", "other": "found = 5"}),
        ("import parts.model; found = parts.model.found", {"parts__model": "found = 5"}),
        ("from parts import model; found = model.found",
         {"parts__model": "from .other import found", "parts__other": "from size import found", "size": "found = 5"}),
        ("from parts.model import found",
         {"parts____init__": "size = 5", "parts__model": "from . import size as found"}),
        ("from .model import found", {"model": "found = 5"}),
        ("import json; found = json.loads('5')", {"json": "raise RuntimeError"}),
        ("from pluggy import __name__ as n; found = 5 * (n == 'pluggy')", {"pluggy__data": ""}),
    ],
    ids=["module", "of a module", "folder", "of a folder", "package", "relative", "Python's own first", "data last"],
)  # fmt: skip
def test_a_file_imports_what_is_beside_it(statement: str, files: dict[str, str], tmp_path: Path) -> None:
    """At once, and later from a function."""
    lines = statement.replace("; ", "\n    ")
    folder = written(tmp_path, main=f"{statement}\ndef late():\n    {lines}\n    return found\n", **files)
    module = load_file(folder / "main.py")
    assert module.found == module.late() == 5
    assert str(folder) not in sys.path
    assert "model" not in sys.modules


def test_files_of_two_folders_do_not_mix(tmp_path: Path) -> None:
    text = "import model\nfound = model.size\ndef late():\n    import later\n    return later.size\n"
    one, other = (
        load_file(written(tmp_path / name, main=text, model=f"size = '{name}'", later=f"size = '{name}'") / "main.py")
        for name in ("one", "other")
    )
    assert (one.found, other.found, one.late(), other.late()) == ("one", "other", "one", "other")


@pytest.mark.parametrize("package", [True, False])
def test_a_function_from_a_neighbour_is_found_again_in_another_process(
    package: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By its path alone, whatever its file imports in turn."""
    monkeypatch.chdir(tmp_path)
    files = {"parts____init__": ""} if package else {}
    files |= {"parts__model": "from parts.size import size\ndef make():\n    return size", "parts__size": "size = 5"}
    path = import_path_of(load_file(written(tmp_path, main="from parts.model import make", **files) / "main.py").make)
    assert path == f"{tmp_path}/parts/model.py:make"
    for name in [name for name in sys.modules if name.startswith("simdist_user_")]:
        monkeypatch.delitem(sys.modules, name)
    assert resolve_callable(path, "model")() == 5


def test_a_missing_or_failing_neighbour_is_told_with_the_line(tmp_path: Path) -> None:
    written(tmp_path, main="import os\nimport modle", broken="import failing", failing="1 / 0", parts____init__="1 / 0")
    written(tmp_path, parts__main="")
    with pytest.raises(InputError, match=r"main.py, line 2: got ModuleNotFoundError \(No module named 'modle'\)"):
        load_scenario(f"{tmp_path}/main.py")
    written(tmp_path, deeper="import folder.missing", folder__there="")
    with pytest.raises(InputError, match=r"deeper.py, line 1: .* \(No module named 'folder.missing'\)"):
        load_scenario(f"{tmp_path}/deeper.py")
    with pytest.raises(InputError, match=r"broken.py, line 1: got ZeroDivisionError"):
        load_scenario(f"{tmp_path}/broken.py")
    with pytest.raises(InputError, match=r"parts/__init__.py raised ZeroDivisionError"):
        load_scenario(f"{tmp_path}/parts/main.py")


@pytest.mark.slow
def test_import_hook_is_installed_once_on_first_load(tmp_path: Path) -> None:
    """Runs in a fresh interpreter, because other tests have already loaded user files in this one."""
    written(tmp_path / "first", main="from model import size", model="from other import size", other="size = 5")
    written(tmp_path / "second", main="")
    script = """
import sys
from pathlib import Path

from simdist._src.base.files import sibling_imports
from simdist._src.base.settings.registry import load_file

def count_hooks():
    return sum(type(finder).__module__ == sibling_imports.__name__ for finder in sys.meta_path)

assert count_hooks() == 0
assert load_file(Path(sys.argv[1], "first/main.py")).size == 5
assert count_hooks() == 1
load_file(Path(sys.argv[1], "second/main.py"))
assert count_hooks() == 1
"""
    command = [sys.executable, "-c", script, str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stderr
