"""Published nccl-tests tables load and are self-consistent, and transcription errors are detected."""

from __future__ import annotations

from pathlib import Path

import pytest

from analysis.fidelity.nccl_tests.published import DATA, read
from simdist.errors import InputError

LINE = "nccl-tests-309-2-servers,65536,33.84,1.94,3.63,33.08,1.98,3.71\n"


@pytest.mark.slow
def test_the_tables_cover_what_they_are_to_judge() -> None:
    judges = [table for table in read() if table.is_judge]
    assert {table.operation for table in judges} == {"all_reduce", "all_gather", "reduce_scatter", "alltoall"}
    assert {table.servers for table in judges} >= {1, 2, 3, 4, 8, 16, 46}
    assert {table.facts["cards"] for table in judges if "cards" in table.facts} >= {1, 2, 4, 8}
    assert all(table.facts["source"].startswith("https://") for table in read())


@pytest.mark.slow
def test_a_bandwidth_is_read_in_bytes_a_second() -> None:
    """By hand: 1 GiB in 4,484.9 us among 16 GPUs."""
    (table,) = (table for table in read() if table.name == "nccl-tests-309-2-servers")
    (row,) = (row for row in table.rows if row.size_bytes == 2**30)
    assert row.out_of_place.seconds == pytest.approx(4484.9e-6)
    assert row.out_of_place.bus_bytes_s == pytest.approx(2**30 / 4484.9e-6 * 15 / 8, rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("right", "wrong", "told"),
    [
        ("4484.9,239.41", "4448.9,239.41", "4448.9 us .*239.41 GB/s.* 241.35"),
        ("239.41,448.90", "239.41,484.90", "bus bandwidth .*484.90 GB/s.* 448.89"),
        (LINE, LINE + LINE, "expected increasing sizes"),
        (
            "nccl-tests-309-2-servers,65536",
            "nccl-tests-309-2-server,65536",
            "only tables .*tables.yaml",
        ),
    ],
)
def test_typing_errors_are_found(tmp_path: Path, right: str, wrong: str, told: str) -> None:
    rows = (DATA / "rows.csv").read_text()
    assert rows.count(right) == 1
    (tmp_path / "rows.csv").write_text(rows.replace(right, wrong))
    (tmp_path / "tables.yaml").write_text((DATA / "tables.yaml").read_text())
    with pytest.raises(InputError, match=told):
        read(tmp_path)


@pytest.mark.slow
def test_a_key_that_nobody_reads_is_refused(tmp_path: Path) -> None:
    (tmp_path / "rows.csv").write_text((DATA / "rows.csv").read_text())
    (tmp_path / "tables.yaml").write_text((DATA / "tables.yaml").read_text().replace("  nvlink: 2", "  nvlinks: 2"))
    with pytest.raises(InputError, match="got nvlinks; expected only"):
        read(tmp_path)
