"""Estimated encoding and factorization times are close to published measurements and match their README."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest
import torch

from analysis.fidelity.measure_codecs import main as measure_codecs
from analysis.fidelity.published.__main__ import BY_ROLE, TABLES, format_table, published
from simdist._src.clock.timing.compute.codec_profiles import load_codec_times
from simdist._src.training.aggregation import compressions
from simdist._src.worker.codecs import codec_named, codecs

PAGE = Path(__file__).parents[2] / "analysis/fidelity/published/README.md"


@pytest.mark.slow
@pytest.mark.external
def test_estimates_are_near_what_was_measured() -> None:
    rows = published()
    assert sum(not row.fitted for row in rows) >= 7
    for row in rows:
        assert 1 / 3 < row.estimated / row.published < (2.2 if row.fitted else 3), row


@pytest.mark.slow
@pytest.mark.parametrize("table", TABLES, ids=lambda table: str(table.__name__))
def test_the_page_has_the_tables_that_the_code_makes(table: Callable[[], Iterator[Sequence[str]]]) -> None:
    """``python -m analysis.fidelity.published`` prints them."""
    assert format_table(table()) in PAGE.read_text("utf-8")


def test_everything_that_encodes_is_on_the_page() -> None:
    page = PAGE.read_text("utf-8")
    for name in (*codecs.names(), *compressions.names()):
        known = name in codecs.names() and codec_named(name).lossless(torch.float32)
        assert known or name in BY_ROLE or f"| `{name}` |" in page


def test_measured_codecs_are_what_a_scenario_reads(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "codecs.yaml"
    wanted = ["topk", "int8(bucket=256)", f"--out={file}", "--numbers=1e3,2e4", "--repeats=1"]
    assert measure_codecs(wanted) == 0
    found = load_codec_times(str(file))
    assert found is not None
    assert set(found.measured) == {(name, way) for name in wanted[:2] for way in ("encode", "decode")}
    assert all([size for size, _ in points] == [1e3, 2e4] for points in found.measured.values())
    assert measure_codecs(["topkk", f"--out={file}"]) == 2
    assert "Did you mean 'topk'?" in capsys.readouterr().err
