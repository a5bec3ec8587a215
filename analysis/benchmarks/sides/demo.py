"""Time a release's ``simdist demo``, and a repeated report: ``demo COMMIT|. SCRATCH [OPTION ...]``."""

from __future__ import annotations

import compileall
import json
import os
import re
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from analysis.benchmarks.sides.releases import prepare_tree

#: The seconds between two looks at the demo's figures and memory.
INTERVAL = 1.0


def measure_memory(pid: int) -> int:
    """Return the bytes that a process and its descendants hold, with each shared page counted once."""
    total = 0
    with suppress(OSError):  # the process has ended
        sizes = re.findall(r"^Pss: +(\d+) kB", Path(f"/proc/{pid}/smaps_rollup").read_text("ascii"), re.MULTILINE)
        total += 1024 * sum(map(int, sizes))
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                total += sum(measure_memory(int(child)) for child in (thread / "children").read_text("ascii").split())
    return total


def time_demo(tree: Path, work: Path, options: list[str]) -> dict[str, float]:
    """Return the wall seconds of the command, of its first figure and of a second report, and its sizes in bytes."""
    compileall.compile_dir(tree / "simdist", quiet=1)
    folder = work / "runs" / "bandwidth_vs_convergence"
    # The plan cache starts empty, as on a new machine.
    cache = {"SIMDIST_PLAN_CACHE": "1", "XDG_CACHE_HOME": str(work / "cache")}
    environment = os.environ | cache | {"PYTHONPATH": str(tree)}
    command = [sys.executable, "-m", "simdist", "demo", *options]
    figure_seconds = 0.0
    memory_bytes = 0
    start = time.perf_counter()
    with subprocess.Popen(command, cwd=work, env=environment, stdout=subprocess.DEVNULL) as demo:
        while demo.poll() is None:
            if not (any(folder.glob("*.png")) or any(folder.glob("figures/*.png"))):
                figure_seconds = time.perf_counter() - start + INTERVAL
            memory_bytes = max(memory_bytes, measure_memory(demo.pid))
            with suppress(subprocess.TimeoutExpired):
                demo.wait(INTERVAL)
    if demo.returncode:
        sys.exit(demo.returncode)
    seconds = time.perf_counter() - start
    folder_bytes = sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())
    report = [sys.executable, "-m", "simdist", "report", str(folder)]
    start = time.perf_counter()
    subprocess.run(report, cwd=work, env=environment, capture_output=True, check=True)
    return {
        "seconds": seconds,
        "figure_seconds": figure_seconds,
        "report_seconds": time.perf_counter() - start,
        "folder_bytes": folder_bytes,
        "memory_bytes": memory_bytes,
    }


if __name__ == "__main__":
    commit, folder, *options = sys.argv[1:]
    work = Path(folder, "work")
    work.mkdir()
    print(json.dumps(time_demo(prepare_tree(commit, Path(folder)), work, options)))
