"""Runs on records from before numerics revision 5 recognize their data."""

import time
from types import SimpleNamespace

import pytest

from simdist._src.runs.storage.migration.data_hashes import explain_old_hash
from tests.models.test_records import PAIR, TEMPLATE, TURNS, read, write

pytestmark = pytest.mark.slow

#: What release 02774dd4 stored for the records below.
ENVIRONMENT = {
    "numerics_revision": 4,
    "data_sha256": "fd2bb3af4c4bfcc11b86c5d71ce2b7051960f02c555a71088a8c7f3e77134700",
}


@pytest.mark.parametrize("edit", [{}, {"completion": "008"}], ids=str)
def test_relabeled_records_are_recognized_unless_edited(edit, tmp_path):
    rows = [PAIR | {"history": [["a", "b"]]} | edit, {"messages": TURNS}] * 5
    data = read(write(tmp_path / "data.jsonl", rows), TEMPLATE + "{{ '$' if not add_generation_prompt }}")
    assert data.sha256() != ENVIRONMENT["data_sha256"]
    note = explain_old_hash(time.time(), {}, SimpleNamespace(batches=data), ENVIRONMENT)
    assert (note is None) == bool(edit)
