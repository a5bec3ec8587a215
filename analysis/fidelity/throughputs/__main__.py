"""Compare ``simdist plan`` with the published scaling of training throughput.

``compute.mfu`` is calibrated on the run with the fewest GPUs, and the larger runs are predicted. Prints a table and
writes ``throughputs.csv``.
"""

from __future__ import annotations

import argparse
import csv
import statistics
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from simdist._src.base.errors import SimdistError
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.extras.planner.core import RunEstimate, plan
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios

HERE = Path(__file__).parent
#: MosaicML's models (MPT) are GPT-2 in other sizes, without learned positions
MPT = {"workload.vocabulary": 50368, "workload.context": 2048, "workload.window": 2048}
#: Iterations of the MFU fit. Few are needed, because step time is almost inversely proportional to MFU.
TRIES = 2


class Judged(NamedTuple):
    """A published and a planned throughput, in tokens per second per GPU.

    Attributes:
        first: GPU count of the calibration run.
        exposed: exposed communication as a fraction of the planned step.
        loss: relative change in published throughput from the calibration run; negative if slower.
    """

    series: str
    gpus: int
    first: int
    published: float
    planned: float
    exposed: float
    loss: float

    @property
    def error(self) -> float:
        """Signed relative error of the throughput."""
        return self.planned / self.published - 1


def judged(series: Mapping[str, Any]) -> list[Judged]:
    """Calibrate the MFU on the first run of a series and predict the others."""
    (first, reached), *others = ((int(gpus), float(tokens)) for gpus, tokens in series["tokens_a_second"].items())
    settings = {**(MPT if series["model"].startswith("gpt2") else {}), **series["settings"]}
    mfu = 0.4
    for _ in range(TRIES):
        alone = _planned(series["model"], settings, first, mfu)
        wanted = alone.samples / reached
        mfu *= alone.split["compute_seconds"] / (wanted - alone.split["exposed_comm_seconds"])
    found = []
    for gpus, tokens in others:
        planned = _planned(series["model"], settings, gpus, mfu)
        exposed = planned.split["exposed_comm_seconds"] / planned.step_seconds
        speed = planned.samples / planned.step_seconds
        found.append(Judged(series["series"], gpus, first, tokens, speed, exposed, tokens / reached - 1))
    return found


def _planned(model: str, settings: Mapping[str, Any], gpus: int, mfu: float) -> RunEstimate:
    (scenario,) = build_plan_scenarios(model, {**settings, "mesh.shards": gpus, "compute.mfu": mfu}, {}).values()
    return plan(scenario)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return its exit status."""
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.throughputs", description=__doc__)
    parser.add_argument("--measure", action="store_true", help="no effect; accepted for make fidelity-measure")
    parser.parse_args(arguments)
    try:
        published = parse_yaml((HERE / "published.yaml").read_text("utf-8"), "published.yaml")
        found = [one for series in published for one in judged(series)]
    except SimdistError as error:
        print(f"error: {error}", file=sys.stderr)
        return error.exit_status
    header = ("run", "GPUs", "published", "planned", "error", "slower than on", "published", "planned", "exposed")
    rows = [
        (one.series, one.gpus, f"{one.published:,.0f}", f"{one.planned:,.0f}", f"{one.error:+.1%}", one.first,
         f"{one.loss:+.1%}", f"{one.planned / (one.published / (1 + one.loss)) - 1:+.1%}", f"{one.exposed:.1%}")
        for one in found
    ]  # fmt: skip
    with (HERE / "throughputs.csv").open("w", newline="", encoding="ascii") as text:
        csv.writer(text, lineterminator="\n").writerows([header, *rows])
    print(f"| {' | '.join(header)} |\n| --- {'| --: ' * (len(header) - 1)}|")
    for row in rows:
        print(f"| {' | '.join(map(str, row))} |")
    errors = [one.error for one in found]
    worst = max(errors, key=abs)
    print(f"\n{len(found)} throughputs: median |error| {statistics.median(map(abs, errors)):.1%}, worst {worst:+.1%}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
