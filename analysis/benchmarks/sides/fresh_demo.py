"""Install a commit in an empty folder as ``make demo`` does, then run the demo, and time both."""

from __future__ import annotations

import argparse
import os
import subprocess
import time
from pathlib import Path

from analysis.benchmarks.baseline import export_revision
from analysis.benchmarks.sides.report import report


def time_target(target: str, folder: Path) -> float:
    """Return the wall seconds of a make target, which must not find this checkout's packages."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    began = time.monotonic()
    subprocess.run(["make", target], cwd=folder, env=environment, check=True)
    return time.monotonic() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("revision")
    parser.add_argument("install", help="the make target that the demo depends on")
    parser.add_argument("folder", type=Path)
    given = parser.parse_args()
    export_revision(given.revision, given.folder)
    install_seconds = time_target(given.install, given.folder)
    demo_seconds = time_target("demo", given.folder)
    size = sum(path.lstat().st_size for path in (given.folder / ".venv").rglob("*"))
    report(install_seconds=install_seconds, demo_seconds=demo_seconds, installed_bytes=size)


if __name__ == "__main__":
    main()
