"""Run ``distributed_script.py`` under torchrun or ``simdist launch``, and repeat its report as the last line."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path

SCRIPT = Path(__file__).with_name("distributed_script.py")


def build_torchrun(workers: int, scratch: Path) -> list[str]:
    """Return torchrun's arguments. It meets through a file, because its TCP store would listen on all interfaces."""
    meeting = ["--rdzv-backend=c10d", "--rdzv-conf=store_type=file", f"--rdzv-endpoint={scratch / 'rendezvous'}"]
    return ["-m", "torch.distributed.run", f"--nproc-per-node={workers}", "--local-addr=127.0.0.1", *meeting]


def build_simdist(workers: int, scratch: Path) -> list[str]:
    """Return the arguments of ``simdist launch``, with its default settings."""
    return ["-m", "simdist", "launch", f"--workers={workers}", f"--out={scratch / 'run'}"]


LAUNCHERS = {"torchrun": build_torchrun, "simdist": build_simdist}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("methods")
    parser.add_argument("workers", type=int)
    parser.add_argument("steps", type=int)
    parser.add_argument("scratch", type=Path)
    parser.add_argument("launcher", choices=sorted(LAUNCHERS))
    given = parser.parse_args()
    script = [SCRIPT, given.methods, given.steps, given.scratch / "store", os.getpid()]
    done = subprocess.run(
        [sys.executable, *LAUNCHERS[given.launcher](given.workers, given.scratch), *map(str, script)],
        env={**os.environ, "GLOO_SOCKET_IFNAME": "lo", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"},
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    print(next(line for line in done.stdout.splitlines() if line.startswith("{")))


if __name__ == "__main__":
    main()
