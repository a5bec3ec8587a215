"""The limits of a container or a batch job count as the machine's."""

import os

import pytest

from simdist._src.base.machine import limits
from simdist._src.base.machine.limits import count_cores, machine_memory


@pytest.fixture
def write_files(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(limits, "MEMBERSHIP_FILE", tmp_path / "self")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(16)), raising=False)

    def write(files):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}\n")

    return write


@pytest.mark.slow
@pytest.mark.parametrize(
    ("files", "cores"),
    [
        ({}, 16),
        ({"cpu.max": "max 100000"}, 16),
        ({"cpu.max": "250000 100000"}, 2),
        ({"cpu.max": "50000 100000"}, 1),
        ({"cpu.max": "6400000 100000"}, 16),
        ({"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100000}, 16),
        ({"cpu/cpu.cfs_quota_us": 150000, "cpu/cpu.cfs_period_us": 50000}, 3),
        ({"self": "0::/job/step", "job/cpu.max": "400 100", "job/step/cpu.max": "max 100", "other/cpu.max": "1 1"}, 4),
        ({"self": "3:cpu,cpuacct:/job", "cpu/job/cpu.cfs_quota_us": 50, "cpu/job/cpu.cfs_period_us": 10}, 5),
    ],
)
def test_cores_follow_the_quota(write_files, files, cores):
    write_files(files)
    assert count_cores() == cores


@pytest.mark.parametrize(
    "files",
    [
        {"memory.max": 4096},
        {"memory/memory.limit_in_bytes": 4096},
        {"self": "0::/job/step", "memory.max": "max", "job/memory.max": 8192, "job/step/memory.max": 4096},
    ],
)
def test_memory_follows_the_lowest_limit(write_files, files):
    write_files(files)
    assert machine_memory() == 4096
