"""Run ``simdist plan``, and report when its answers appeared: ``plan_headline CACHE_FOLDER ARGUMENT...``."""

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
    seconds: dict[str, float] = {}
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=environment) as process:
        for line in process.stdout or ():
            for key, start in (("quick_seconds", b"simdist: Fastest"), ("headline_seconds", b"Fastest")):
                if line.startswith(start):
                    seconds.setdefault(key, time.monotonic() - began)
    print(json.dumps(seconds))
    sys.exit(process.returncode)


if __name__ == "__main__":
    main(*sys.argv[1:])
