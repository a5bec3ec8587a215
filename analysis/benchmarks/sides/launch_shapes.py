"""Launch the Llama 3 8B example without data, and report the peak memory of all its processes."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from pathlib import Path

from analysis.benchmarks.case import ROOT
from analysis.benchmarks.sides.launchers import build_simdist
from analysis.benchmarks.sides.report import report, sum_descendant_pss

SCRIPT = ROOT / "scenarios" / "scripts" / "llama_fsdp2.py"
SAMPLE_SECONDS = 1.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workers", type=int)
    parser.add_argument("scratch", type=Path)
    parser.add_argument("--layers", type=int, required=True)
    given = parser.parse_args()
    command = [sys.executable, *build_simdist(given.workers, given.scratch), "--shapes-only", "--max-steps=3"]
    peak = 0
    with subprocess.Popen([*command, str(SCRIPT), f"--layers={given.layers}"]) as process:
        while process.poll() is None:
            peak = max(peak, sum_descendant_pss(os.getpid()))
            time.sleep(SAMPLE_SECONDS)
    report(pss_bytes=peak)
    sys.exit(process.returncode)


if __name__ == "__main__":
    main()
