"""Time a release's ``simdist demo``, and its phases: ``demo COMMIT|. SCRATCH [OPTION ...]``."""

from __future__ import annotations

import compileall
import json
import os
import resource
import subprocess
import sys
import time
from pathlib import Path

from analysis.benchmarks.sides.releases import prepare_tree


def time_demo(tree: Path, work: Path, options: list[str]) -> dict[str, float]:
    """Return the wall seconds of the command, of its part until the last run has ended, and of the rest.

    A second report of its runs gives the CPU seconds.
    """
    compileall.compile_dir(tree / "simdist", quiet=1)
    command = [sys.executable, "-m", "simdist", "demo", *options]
    environment = os.environ | {"PYTHONPATH": str(tree)}
    start = time.perf_counter()
    with subprocess.Popen(command, cwd=work, env=environment, stdout=subprocess.PIPE, text=True) as demo:
        assert demo.stdout is not None
        ends = [time.perf_counter() for line in demo.stdout if line.startswith("[")]
    if demo.returncode:
        sys.exit(demo.returncode)
    seconds = time.perf_counter() - start
    training = ends[-1] - start
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    report = [sys.executable, "-m", "simdist", "report", "runs/bandwidth_vs_convergence"]
    subprocess.run(report, cwd=work, env=environment, capture_output=True, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return {
        "seconds": seconds,
        "training_seconds": training,
        "report_seconds": seconds - training,
        "report_cpu_seconds": after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime,
    }


if __name__ == "__main__":
    commit, folder, *options = sys.argv[1:]
    work = Path(folder, "work")
    work.mkdir()
    print(json.dumps(time_demo(prepare_tree(commit, Path(folder)), work, options)))
