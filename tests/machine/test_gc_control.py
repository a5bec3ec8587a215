"""``freeze_imports`` freezes only after real imports and leaves the collector enabled."""

from __future__ import annotations

import gc
import sys
from types import ModuleType

import pytest

from simdist.machine.gc_control import freeze_imports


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
