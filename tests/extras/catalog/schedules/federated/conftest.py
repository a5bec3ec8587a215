"""These tests let simdist choose their run folders, which must not end up in the checkout."""

import pytest


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
