"""Write the results of the Streaming DiLoCo jobs to README.md."""

from __future__ import annotations

import argparse
from pathlib import Path
from statistics import median

from analysis.fidelity.sharded_jobs.measure import measure_cases
from analysis.fidelity.streaming_jobs.cases import CASES, MEDIAN_ERROR
from simdist._src.base.files.yaml_io import parse_yaml

HERE = Path(__file__).parent
PAGE = HERE / "README.md"
#: The line before and after the results on the page.
MARKER = "<!-- python -m analysis.fidelity.streaming_jobs -->"


def render_results() -> str:
    """Return the median error and a row for each job, as Markdown."""
    rows, errors = [], []
    for case in CASES:
        result = parse_yaml((HERE / "data" / case.file_name).read_text("utf-8"), case.file_name)
        for delay, job in result["methods"].items():
            measured, predicted = (job[side]["step_seconds"] for side in ("measured", "predicted"))
            errors.append(predicted / measured - 1)
            times = f"{1e3 * measured:.0f} ms | {1e3 * predicted:.0f} ms"
            rows.append(f"| {case.rate} Mbit/s | {delay} | {times} | {errors[-1]:+.1%} |")
    summary = (
        f"**The median absolute error is {median(map(abs, errors)):.1%}**, against a target of {MEDIAN_ERROR:.0%}."
    )
    head = "| Link | `delay` | Measured step | Predicted step | Error |\n| ---: | ---: | ---: | ---: | ---: |"
    return "\n".join([summary, "", head, *rows])


def main() -> None:
    """Measure the missing cases if asked to, and write the results."""
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.streaming_jobs", description=__doc__)
    parser.add_argument("--measure", action="store_true", help="first run the missing jobs (root, 20 minutes)")
    if parser.parse_args().measure:
        measure_cases(HERE / "cases.py", CASES, HERE / "data")
    before, _, after = PAGE.read_text("utf-8").split(MARKER)
    PAGE.write_text(MARKER.join([before, f"\n\n{render_results()}\n\n", after]), "utf-8")
    print(render_results())


if __name__ == "__main__":
    main()
