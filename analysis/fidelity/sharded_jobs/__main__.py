"""Write the results of the held-out FSDP and HSDP jobs to steps.csv and README.md."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from analysis.fidelity.sharded_jobs.cases import CASES
from analysis.fidelity.sharded_jobs.compare import read_steps, render_results
from analysis.fidelity.sharded_jobs.measure import measure_cases
from simdist._src.base.errors import SimdistError

HERE = Path(__file__).parent
PAGE = HERE / "README.md"
#: The line before and after the results on the page.
MARKER = "<!-- python -m analysis.fidelity.sharded_jobs -->"


def main() -> int:
    """Measure the missing cases if asked to, and write the results."""
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.sharded_jobs", description=__doc__)
    parser.add_argument("--measure", action="store_true", help="first run the missing jobs (root, 30 minutes)")
    if parser.parse_args().measure:
        try:
            measure_cases(HERE / "cases.py", CASES, HERE / "data")
        except SimdistError as error:
            print(error, file=sys.stderr)
            return error.exit_status
    steps = read_steps(HERE / "data")
    if len(steps):
        steps.to_csv(HERE / "steps.csv", index=False, float_format="%.4g")
    results = render_results(steps)
    before, _, after = PAGE.read_text("utf-8").split(MARKER)
    PAGE.write_text(MARKER.join([before, f"\n\n{results}\n\n", after]), "utf-8")
    print(results)
    return 0


if __name__ == "__main__":
    sys.exit(main())
