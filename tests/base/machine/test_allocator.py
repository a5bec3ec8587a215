"""Retaining freed memory avoids page faults, and ends with its block."""

import platform
import subprocess
import sys

import pytest

SCRIPT = """
import resource
from simdist._src.base.machine.allocator import retain_freed_memory

def count_faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    bytearray(b"x") * 2**26
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

with retain_freed_memory():
    count_faults()
    inside = count_faults()
count_faults()
print(inside, count_faults())
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_a_large_buffer_is_reused_only_inside_the_block():
    output = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, check=True).stdout
    inside, outside = map(int, output.split())
    assert inside < outside / 2


MANY_SMALL_BUFFERS = """
import resource
from simdist._src.base.machine.allocator import raise_allocator_thresholds

def count_faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    [bytearray(b"x") * 2**20 for _ in range(32)]
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

count_faults()
default = count_faults()
raise_allocator_thresholds()
count_faults()
print(count_faults(), default)
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_many_small_buffers_are_reused_with_higher_thresholds():
    output = subprocess.run([sys.executable, "-c", MANY_SMALL_BUFFERS], capture_output=True, text=True, check=True)
    raised, default = map(int, output.stdout.split())
    assert raised < default / 2
