"""The registry's list of user files, which a run reads while its trackers import their libraries."""

import gc
import sys
from types import SimpleNamespace

import pytest

from simdist._src.base.settings import registry


@pytest.mark.slow
def test_user_files_are_listed_while_another_thread_imports(tmp_path, monkeypatch):
    """The callback of a garbage collection stands for a tracker's thread, which may run between any two statements."""
    monkeypatch.setitem(sys.modules, "__main__", SimpleNamespace(__file__=str(tmp_path / "script.py")))
    expected = registry.find_loaded_files()
    added = []

    def import_module(phase, info):
        added.append(f"imported_meanwhile_{len(added)}")
        sys.modules[added[-1]] = sys

    thresholds = gc.get_threshold()
    # Tuples that Python reuses do not count as allocations.
    held = [(i, i) for i in range(5000)]
    gc.callbacks.append(import_module)
    gc.set_threshold(len(held) // 100, 10**6, 10**6)
    try:
        assert registry.find_loaded_files() == expected
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(import_module)
        for name in added:
            del sys.modules[name]
