"""Predictions of published nccl-tests results use the stated hardware and match the committed values."""

from __future__ import annotations

import csv
import statistics

import pytest

from analysis.fidelity.nccl_tests.predict import machine, predicted, profile, why_not
from analysis.fidelity.nccl_tests.published import DATA, Table, read

TABLES = {table.name: table for table in read()}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "servers_have", "gigabytes_a_card"),
    [
        ("nccl-tests-309-2-servers", (8, 8), 48),  # 400 Gbit/s are 50 GB/s, of which PCIe carries 48
        ("aws-p5-2-servers", (8, 8), 48),  # 32 cards of 100 Gbit/s: four a GPU
        ("aws-p4de-2-servers", (8, 4), 12.5),
        ("azure-v100-2-servers", (8, 1), 12),
        ("xxrjun-10-servers-2-gpus-all-reduce", (2, 2), 48),  # two GPUs of eight, each with its own card
        ("polaris-2-servers-all-reduce", (4, 2), 24),
    ],
)
def test_a_machine_has_the_cards_that_its_gpus_use(
    name: str, servers_have: tuple[int, int], gigabytes_a_card: float
) -> None:
    found = machine(TABLES[name])
    assert (found.server_size, found.cards) == servers_have
    assert found.bandwidth == pytest.approx(gigabytes_a_card * 8e9)


def test_what_was_forced_is_forced() -> None:
    assert (
        profile(TABLES["gcp-a3-high-2-servers-all-gather"])
        == "nccl(gpu=h100,algorithm=ring,protocol=simple,nvls=false)"
    )
    assert machine(TABLES["aws-p4de-2-servers"]).latency == pytest.approx(75e-6 / 2)


def test_tables_that_cannot_be_predicted_say_why() -> None:
    assert "SHARP" in str(why_not(TABLES["abci-2-servers-sharp"]))
    assert why_not(TABLES["kestrel-16-servers"]) == "cards unknown"
    assert sum(why_not(table) is None for table in TABLES.values()) >= 60


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize(
    "table",
    [
        TABLES[name]
        for name in (
            "nccl-tests-309-2-servers",
            "xxrjun-10-servers-2-gpus-all-gather",
            "xxrjun-10-servers-2-gpus-alltoall",
            "azure-a100-2-servers",
            "together-b200-4-servers-tree",
        )
    ],
    ids=lambda table: table.name,
)
def test_predictions_are_close_and_as_committed(table: Table) -> None:
    found = predicted(table)
    assert statistics.median(abs(one.error) for one in found if one.row.size_bytes >= 2**26) <= 0.1
    with (DATA / "nccl_tests.csv").open(newline="") as file:
        committed = [float(row["simulated_us"]) for row in csv.DictReader(file) if row["table"] == table.name]
    assert [one.seconds * 1e6 for one in found] == pytest.approx(committed, abs=0.06, rel=1e-4)


def test_rows_that_only_launch_are_no_judges() -> None:
    found = predicted(TABLES["together-h100-1-server-all-gather-ring"])
    assert min(one.measured for one in found) > 50e-6
