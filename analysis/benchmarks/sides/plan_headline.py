"""Run ``simdist plan``, and report when its first line appeared: ``plan_headline CACHE_FOLDER ARGUMENT...``."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time


def main(cache: str, *words: str) -> None:
    began = time.monotonic()
    command = [sys.executable, "-m", "simdist", "plan", *words]
    environment = {**os.environ, "XDG_CACHE_HOME": cache, "SIMDIST_PLAN_CACHE": "1"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment) as process:
        assert process.stdout is not None
        process.stdout.readline()
        seconds = time.monotonic() - began
        process.stdout.read()
    print(json.dumps({"headline_seconds": seconds}))
    sys.exit(process.returncode)


if __name__ == "__main__":
    main(*sys.argv[1:])
