"""A corpus at a URL matches the corpus read from the same local files."""

from __future__ import annotations

from pathlib import Path

import fsspec
import numpy as np
import pytest

from simdist._src.base.files.import_trust import block_scenario_imports
from simdist.errors import InputError
from tests.models.corpora import read_corpus


@pytest.mark.parametrize("name", ["books", "books/a.txt", "tokens.npy"])
def test_it_is_the_same_corpus(tmp_path: Path, name: str) -> None:
    (tmp_path / "books" / "more").mkdir(parents=True)
    for book in ("a.txt", "more/b.txt"):
        (tmp_path / "books" / book).write_text(f"a line of {book}\n" * 50)
    np.save(tmp_path / "tokens.npy", np.arange(500, dtype=np.int32))
    fsspec.filesystem("memory").put(str(tmp_path), str(tmp_path), recursive=True)
    here, there = (read_corpus(f"{where}{tmp_path}/{name}") for where in ("file:", "memory://"))
    assert there.sha256 == here.sha256
    assert there.tokens.equal(here.tokens)


def test_nothing_there_is_refused_and_readers_fetch_nothing() -> None:
    with pytest.raises(InputError, match=r"'memory://no/such'.*empty"):
        read_corpus("memory://no/such")
    with block_scenario_imports({}), pytest.raises(InputError, match="does not fetch"):
        read_corpus("memory://no/such")
