"""A script gets the modules in its own folder, even if the launcher has imported others of the same name."""

import sys
from importlib.util import module_from_spec, spec_from_file_location

import pytest

from simdist._src.base.errors import ProgramError
from simdist._src.extras.launcher.rank.main import _unload_shadowed_modules


def test_only_modules_from_other_folders_are_unloaded(tmp_path, monkeypatch):
    for name in ("a_unused", "b_own", "c_shadowed", "simdist"):
        (tmp_path / f"{name}.py").touch()
    origins = {"b_own": tmp_path} | dict.fromkeys(["c_shadowed", "c_shadowed.part", "d_other"], tmp_path / "library")
    for name, folder in origins.items():
        monkeypatch.setitem(sys.modules, name, module_from_spec(spec_from_file_location(name, folder / f"{name}.py")))
    before = set(sys.modules)
    _unload_shadowed_modules(str(tmp_path))
    assert before - sys.modules.keys() == {"c_shadowed", "c_shadowed.part"}


def test_a_copy_of_a_native_package_is_rejected(tmp_path):
    (tmp_path / "torch.py").touch()
    with pytest.raises(ProgramError, match=r"torch.*PYTHONPATH"):
        _unload_shadowed_modules(str(tmp_path))
