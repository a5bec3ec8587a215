"""Compare ``simdist measure`` with and without the host's time, on loopback and on throttled links."""

from __future__ import annotations

import argparse
import random
import subprocess
import sys
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pandas as pd

from analysis.fidelity.real_links.links import Hosts
from analysis.fidelity.sharded_jobs.measure import MTU, ON_HOST
from simdist._src.base.files.yaml_io import parse_yaml

STEPS = Path(__file__).with_name("steps.csv")
SCENARIO = Path(__file__).parents[3] / "scenarios" / "two_ranks.py"
#: The replicas and shards of each layout.
LAYOUTS = {"DDP, 2 ranks": (2, 1), "FSDP, 2 ranks": (1, 2), "HSDP, 4 ranks on 2 cores": (2, 2)}
#: Each launch's rate in Mbit/s, where 0 stands for loopback.
RATES_MBIT = (0, 0, 0, 100, 400)
DELAY_SECONDS = 0.002


def measure_jobs(layout: str, rate: int) -> Iterator[dict[str, Any]]:
    """Launch the command once, and yield each method's seconds per step."""
    replicas, shards = LAYOUTS[layout]
    with TemporaryDirectory() as scratch:
        out = Path(scratch, "measured.yaml")
        mesh = [f"--set=mesh.replicas={replicas}", f"--set=mesh.shards={shards}"]
        command = ["measure", str(SCENARIO), *mesh, f"--out={out}"]
        if rate:
            with Hosts(replicas * shards, rate * 1e6, delay=DELAY_SECONDS, mtu=MTU, cold=False, priority=None) as hosts:
                hosts.launch(ON_HOST, command, timeout=900)
        else:
            subprocess.run([sys.executable, "-m", "simdist", *command], check=True, capture_output=True)
        result = parse_yaml(out.read_text("utf-8"), out.name)
    for method, entry in result["methods"].items():
        seconds = {side: entry[side]["step_seconds"] for side in ("measured", "predicted")}
        yield {"layout": layout, "rate": rate, "method": method, **seconds, "host": entry["profile"]["host"]}


def render_results(steps: pd.DataFrame) -> str:
    """Return a Markdown table of the median absolute and the worst errors."""
    errors = pd.DataFrame({"with": steps.predicted, "without": steps.predicted - steps.host})
    errors = errors.div(steps.measured, axis=0) - 1
    series = ("Loopback: " + steps.layout).where(steps.rate == 0, "100 and 400 Mbit/s: all three layouts")
    lines = ["| Links and layout | Jobs | Error | Without the host's time |", "| --- | ---: | ---: | ---: |"]
    for name, own in sorted(errors.groupby(series), key=lambda pair: pair[0][0].isdigit()):
        cells = (f"{own[column].abs().median():.1%}, {max(own[column], key=abs):+.1%}" for column in own)
        lines.append(f"| {name} | {len(own)} | {' | '.join(cells)} |")
    return "\n".join(lines)


def main() -> None:
    """Measure if asked to, and print the table."""
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.host_time", description=__doc__)
    parser.add_argument("--measure", action="store_true", help="first run the jobs again (root, ten minutes)")
    parser.add_argument("--layout", choices=LAYOUTS, help="measure only this layout")
    arguments = parser.parse_args()
    if arguments.measure:
        layouts = [arguments.layout] if arguments.layout else [*LAYOUTS]
        launches = [*product(layouts, RATES_MBIT)]
        random.Random(0).shuffle(launches)
        rows = [row for row in pd.read_csv(STEPS).to_dict("records") if row["layout"] not in layouts]
        for layout, rate in launches:
            rows += measure_jobs(layout, rate)
            print(f"{len(rows)} jobs", file=sys.stderr)
            pd.DataFrame(rows).to_csv(STEPS, index=False, float_format="%.4g")
    print(render_results(pd.read_csv(STEPS)))


if __name__ == "__main__":
    main()
