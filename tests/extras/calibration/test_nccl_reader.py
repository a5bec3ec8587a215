"""The reader of nccl-tests, on published logs and on the same logs in other layouts."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from simdist._src.extras.calibration.nccl_reader import parse_nccl_tests
from simdist.errors import InputError
from tests.extras.calibration.test_evidence import interleave, prefix

DATA = Path(__file__).parent / "data"
FOUR = (DATA / "nccl_1x4.txt").read_text(encoding="utf-8")
PAIR = (DATA / "nccl_2x1.txt").read_text(encoding="utf-8").partition("# Collective test concluded")[0]
UNNAMED = re.sub(r"# Collective test .*\n", "", FOUR)
INFO = "cnode3-002:4175036:4175099 [0] NCCL INFO Channel 00/0 : 0[0] -> 1[1] via P2P/CUMEM 1024 256 float\n"
ALL_GATHER = "# nThread" + UNNAMED.split("# nThread")[2]


@pytest.mark.external
def test_a_published_log_is_read() -> None:
    tables, notes = parse_nccl_tests(FOUR, "log")
    assert [table.operation for table in tables] == ["all_reduce", "all_gather", "reduce_scatter", "all_to_all"]
    assert {(table.servers, table.gpus, table.device, len(table.seconds)) for table in tables} == {
        (1, 4, "NVIDIA H100 80GB HBM3", 10)
    }
    assert tables[0].seconds[33554432] == pytest.approx(171.88e-6)
    assert ["sendrecv" in note for note in notes] == [True]
    ((table,), _) = parse_nccl_tests(PAIR, "log")
    assert (table.servers, table.gpus, table.seconds[536870912]) == (2, 1, pytest.approx(11591e-6))


LAYOUTS: dict[str, Callable[[str], str]] = {
    "unnamed": lambda text: text,
    "srun": lambda text: re.sub(r"(?m)^", " 0: ", text),
    "mpirun": lambda text: re.sub(r"(?m)^", "[1,0]<stdout>:", text).replace(" -1", " -1[1,0]<stdout>:"),
    "timestamps": lambda text: re.sub(r"(?m)^", "2026-01-29T18:02:19.123Z ", text),
    "log between rows": lambda text: text.replace("\n", f"\n{INFO}"),
    "log inside rows": lambda text: text.replace("      -1", f"      -1{INFO}{INFO}"),
    "numeric host": lambda text: text.replace("      -1", f"      -1{INFO}").replace("cnode3-002", "3f2a"),
    "log inside numbers": lambda text: text.replace(" 335", f" 335{INFO}").replace("cnode3-002", "007"),
    "host like a column": lambda text: text.replace("cnode3-002", "cputime device"),
    "other log inside rows": lambda text: text.replace("      -1", "      -1[17.5] UCX WARN max 4 lanes\n"),
    "other log between rows": lambda text: text.replace("\n", "\nCuda failure ignored for 1024 256 float values\n"),
    "per iteration": lambda text: re.sub(r"(?m)(\d {7}0|N/A)(?= |$)", r"\1  170.10  175.20  175.20  0.52", text),
    "no root or group": lambda text: text.replace("      -1", "").replace(" Group  0", ""),
    "no redop": lambda text: text.replace("      -1", "").replace("    none", ""),
    "error column": lambda text: re.sub(r"(?m)(?<=\d)       0(?= |$)", "  2e-07", text),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_layouts_give_the_same_tables(layout: str) -> None:
    assert parse_nccl_tests(LAYOUTS[layout](UNNAMED), "log")[0] == parse_nccl_tests(FOUR, "log")[0]


def test_the_first_layout_has_milliseconds() -> None:
    text = """# nThread 1 nGpus 2 minBytes 8 maxBytes 134217728 step: 2(factor) warmup iters: 5 iters: 20 validation: 1
#   Rank  0 on box device  0 [0x06] Tesla V100-SXM2-16GB
#   Rank  1 on box device  1 [0x07] Tesla V100-SXM2-16GB
#      bytes             N    type      op     time  algbw  busbw      res     time  algbw  busbw      res
   134217728      33554432   float     sum    3.355  40.01  40.01    0e+00    3.360  39.95  39.95    0e+00
"""
    ((table,), _) = parse_nccl_tests(text, "log")
    assert (table.operation, table.seconds) == ("all_reduce", {134217728: pytest.approx(3.355e-3)})


@pytest.mark.parametrize(
    ("hosts", "devices", "buses", "expected"),
    [
        ("aaaa", "0101", "1212", (2, 2)),
        ("aaaa", "0011", "1234", (2, 2)),
        ("aaaa", "0000", "1212", (2, 2)),
        ("aaab", "0000", "1111", (4, 1)),
        ("aaaa", "0000", "1234", (1, 4)),
        ("aaaa", "0123", "0000", (1, 4)),
        ("aabb", "0000", "0000", (2, 2)),
    ],
)
def test_a_repeated_gpu_is_in_another_server(hosts: str, devices: str, buses: str, expected: tuple[int, int]) -> None:
    ranks = "".join(f"#  Rank {at} on {hosts[at]} device {devices[at]} [0x0{buses[at]}] A100\n" for at in range(4))
    ((table,), _) = parse_nccl_tests(re.sub(r"(#  Rank.*\n)+", ranks, PAIR), "log")
    assert (table.servers, table.gpus) == expected


def test_labeled_runs_may_interleave() -> None:
    text = interleave(prefix("n1: ", ALL_GATHER), prefix("n2: ", ALL_GATHER))
    assert parse_nccl_tests(text, "log")[0] == 2 * parse_nccl_tests(ALL_GATHER, "log")[0]


def test_cpu_times_are_replaced_by_those_of_the_bandwidth() -> None:
    ((table,), _) = parse_nccl_tests(PAIR.replace("     time", "  cputime").replace("1581.10", "9.10"), "log")
    assert table.seconds == pytest.approx(parse_nccl_tests(PAIR, "log")[0][0].seconds, rel=1e-3)


@pytest.mark.parametrize("time", [{"time": 100.0}, {"cpu_time": 3.0}])
def test_a_json_report_lists_one_gpu_per_process(time: dict[str, float]) -> None:
    device = {"hostname": "gpu", "device": 0, "device_hex": "0000:17:00", "device_info": "A100"}
    measured = {**time, "alg_bw": 40.0, "bus_bw": 35.0, "nwrong": None}
    report = {
        "args": ["/opt/all_reduce/alltoall_perf"],
        "config": {"nthreads": 1, "ngpus": 4, "devices": [{"rank": rank, **device} for rank in (0, 4)]},
        "results": [{"size": 4000000, "count": 125000, "type": "float", "root": " -1", "out_of_place": measured}],
    }
    ((table,), _) = parse_nccl_tests(json.dumps(report), "log")
    assert (str(table), table.seconds) == ("all_to_all on 2 x 4 GPUs", {4000000: pytest.approx(1e-4)})
    with pytest.raises(InputError, match="cut off"):
        parse_nccl_tests(json.dumps(report)[:-30], "log")


def test_unchecked_gathers_need_a_name() -> None:
    text = re.sub(r"(?m)(?<=\d)       0(?= |$)", "  N/A", ALL_GATHER)
    with pytest.raises(InputError, match="--operation"):
        parse_nccl_tests(text, "log")
    assert parse_nccl_tests(text, "log", "all_to_all")[0][0].operation == "all_to_all"
    assert parse_nccl_tests(text, "runs/allgather.txt")[0][0].operation == "all_gather"
    assert parse_nccl_tests(f"$ mpirun ./alltoall_perf -c 0\n{text}", "log")[0][0].operation == "all_to_all"


def test_a_failed_run_beside_a_finished_one_is_noted() -> None:
    failed = (
        PAIR.partition("    33554432  ")[0] + "cnode3-002: Test NCCL failure common.cu:401 'remote process exited'\n"
    )
    tables, notes = parse_nccl_tests(failed + PAIR, "log")
    assert (len(tables), ["common.cu:401" in note for note in notes]) == (1, [True])
    with pytest.raises(InputError, match="remote process exited"):
        parse_nccl_tests(failed, "log")


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (PAIR.partition("   268435456")[0], "cut off after the row for 134217728"),
        (PAIR.partition("11591.0")[0] + "115", "cut off after the row for 268435456"),
        (PAIR.partition("# Using")[0], "cut off before"),
        (re.sub(r"#  Rank.*\n", "", PAIR), "no list of ranks"),
        (PAIR.replace("Rank  1", "Rank  0"), "MPI=1"),
        (PAIR.replace("Rank  1", "Rank  7"), "ranks 0 to 7"),
        (PAIR.replace("1 Group  0", "1 Group  1"), "NCCL_TESTS_SPLIT"),
        (re.sub(r"#  Rank  1.*\n", "", PAIR), "one GPU"),
        (FOUR.replace("cnode3-002 device  3", "other device  3"), r"\[1, 3\] GPUs"),
        (PAIR.replace("1581.10   42.44", "158.10   42.44").replace("1587.93", "158.93"), "67108864 bytes"),
        (interleave(PAIR, PAIR), "MPI=1"),
    ],
    ids=lambda value: value if len(value) < 50 else "",
)
def test_an_unusable_log_names_the_cause(text: str, cause: str) -> None:
    with pytest.raises(InputError, match=cause):
        parse_nccl_tests(text, "log")
