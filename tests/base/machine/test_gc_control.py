"""``freeze_imports`` freezes only after real imports and leaves the collector enabled."""

from __future__ import annotations

import gc
import subprocess
import sys
from types import ModuleType

import pytest

from simdist._src.base.machine.gc_control import freeze_imports


def test_objects_are_frozen_only_if_a_module_was_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    freezes: list[None] = []
    monkeypatch.setattr(gc, "freeze", lambda: freezes.append(None))
    with freeze_imports():
        assert not gc.isenabled()
    assert not freezes
    with freeze_imports():
        monkeypatch.setitem(sys.modules, "newly_imported", ModuleType("newly_imported"))
    assert len(freezes) == 1
    assert gc.isenabled()


@pytest.mark.parametrize(("module", "is_frozen"), [("triton", False), ("other", True)])
def test_objects_stay_frozen_at_exit_unless_triton_would_report_them(module: str, is_frozen: bool) -> None:
    code = f"""
import atexit, gc, sys
atexit.register(lambda: print(gc.get_freeze_count() > 0))
from simdist._src.base.machine.gc_control import freeze_objects
freeze_objects()
sys.modules[{module!r}] = sys
"""
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == str(is_frozen)
