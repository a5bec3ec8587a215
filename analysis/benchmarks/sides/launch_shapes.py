"""Launch the Llama 3 8B example without data, and report the CPU time and peak memory of all its processes."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from analysis.benchmarks.case import ROOT
from analysis.benchmarks.sides.launchers import build_simdist
from analysis.benchmarks.sides.report import list_descendants, sum_descendant_pss

SCRIPT = ROOT / "scenarios" / "scripts" / "llama_fsdp2.py"
SAMPLE_SECONDS = 1.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workers", type=int)
    parser.add_argument("scratch", type=Path)
    given = parser.parse_args()
    command = [sys.executable, *build_simdist(given.workers, given.scratch), "--shapes-only", "--max-steps=3"]
    peak, ticks = 0, {}
    with subprocess.Popen([*command, str(SCRIPT)]) as process:
        while process.poll() is None:
            peak = max(peak, sum_descendant_pss(os.getpid()))
            for pid in list_descendants(os.getpid()):  # nobody waits for the ranks, so getrusage would miss them
                with suppress(OSError):
                    fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
                    ticks[pid] = int(fields[11]) + int(fields[12])
            time.sleep(SAMPLE_SECONDS)
    print(json.dumps({"pss_bytes": peak, "summed_cpu_seconds": sum(ticks.values()) / os.sysconf("SC_CLK_TCK")}))
    sys.exit(process.returncode)


if __name__ == "__main__":
    main()
