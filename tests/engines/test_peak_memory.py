"""The peak memory that a run reports is its own."""

import subprocess
import sys

import pytest

BALLAST = 2**30


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux passes the peak on to a new program")
def test_peak_excludes_that_of_the_parent_process():
    child = "from simdist._src.engines.engine import peak_rss_bytes; print(peak_rss_bytes())"
    parent = f"import subprocess, sys; ballast = b'x' * {BALLAST}; subprocess.run([sys.executable, '-c', {child!r}])"
    printed = subprocess.run([sys.executable, "-c", parent], capture_output=True, text=True, check=True).stdout
    assert 10**8 < int(printed) < BALLAST
