"""Old module paths and names lead to the current objects."""

import importlib.util
import sys
from pathlib import Path

import pytest

import simdist
from simdist.compat.imports import resolve_module
from simdist.compat.moved_modules import MOVED_MODULES
from simdist.compat.renamed_names import RENAMED_NAMES
from simdist.registry import Registry, load_file

ROOT = Path(simdist.__file__).parents[1]

pytestmark = pytest.mark.filterwarnings("ignore:simdist.:DeprecationWarning", "ignore:simdist.:FutureWarning")


def has_source(module):
    path = ROOT.joinpath(*module.split("."))
    return path.with_suffix(".py").is_file() or (path / "__init__.py").is_file()


def test_old_paths_share_the_current_module():
    split_packages = {path.rpartition(".")[0] for path in MOVED_MODULES}
    for old in [*MOVED_MODULES, "simdist.execution.overlap.fsdp"]:
        assert not has_source(old), "an alias hides a current module"
        assert has_source(resolve_module(old))
        if old not in split_packages:
            assert importlib.import_module(old) is importlib.import_module(resolve_module(old))


def test_old_names_resolve_and_warn():
    for path, names in RENAMED_NAMES.items():
        assert has_source(path) or path == "simdist.commands.reference", "keys must be current modules"
        module = importlib.import_module(path)
        for name in names:
            with pytest.warns(DeprecationWarning, match=name):
                assert Registry("object").get(f"{path}:{name}") is getattr(module, name)


@pytest.mark.parametrize(
    ("module", "name", "category"),
    [
        ("simdist.devices", "ComputeSettings", FutureWarning),
        ("simdist.schedules.job", "Job", DeprecationWarning),
        ("simdist.exchange", "Route", DeprecationWarning),
    ],
)
def test_warning_points_at_the_import(module, name, category, tmp_path):
    file = tmp_path / "old.py"
    file.write_text(f"from {module} import {name}\n")
    if module in MOVED_MODULES:
        sys.modules.pop(module, None)
    with pytest.warns(category, match=module) as caught:
        load_file(file)
    assert {(one.filename, one.lineno) for one in caught} == {(str(file), 1)}


def test_released_path_of_the_reference_generator_runs_as_a_script():
    spec = importlib.util.find_spec("simdist.commands.reference")
    assert spec.loader.get_code(spec.name).co_filename == str(ROOT / "docs/generator/reference.py")


def test_submodule_of_a_split_package():
    package = importlib.import_module("simdist.execution")
    assert package.tasks is importlib.import_module(resolve_module("simdist.execution.tasks"))


@pytest.mark.parametrize("package", ["simdist", "simdist.exchange", "simdist.compression", "simdist.execution"])
def test_unknown_names_stay_missing(package):
    assert not hasattr(importlib.import_module(package), "unknown")
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(f"{package}.unknown")
