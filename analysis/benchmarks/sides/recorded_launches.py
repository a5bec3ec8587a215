"""Launch the Llama 3 8B example at two context lengths, and print their folder as an argument for ``report``."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

from analysis.benchmarks.sides.launch_shapes import SCRIPT


def main(ranks: str, layers: str) -> None:
    folder = Path("build", f"reported-launches-{layers}")
    shutil.rmtree(folder, ignore_errors=True)
    for context in (2048, 4096):
        options = ("--shapes-only", "--max-steps=4", f"--workers={ranks}", f"--out={folder / str(context)}")
        script = (str(SCRIPT), f"--layers={layers}", f"--context={context}")
        subprocess.run([sys.executable, "-m", "simdist", "launch", *options, *script], check=True)
    print(json.dumps({"arguments": [str(folder)]}))


if __name__ == "__main__":
    main(*sys.argv[1:])
