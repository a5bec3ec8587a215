"""Time ``simdist retime`` of one of the demo's runs over 100 networks."""

from __future__ import annotations

from analysis.benchmarks.baseline import compare_with_baseline
from analysis.benchmarks.case import HERE, Case, Side, Size


def case(size: Size) -> Case:
    steps, count = (2, 2) if size.quick else (200, 100)
    # 1 Mbit/s to 100 Gbit/s
    over = "network.bandwidth=" + ",".join(str(round(10 ** (6 + 5 * place / (count - 1)))) for place in range(count))
    side = Side(
        "retime",
        ("-m", "simdist", "retime", "--over", over, "--out", "{scratch}/retimed"),
        f"simdist retime RUN --over network.bandwidth=({count} values), including startup",
        tuned=(str(HERE / "sides" / "recorded_run.py"), str(steps)),
        reports=False,
        threads=1,
    )
    sides, questions = compare_with_baseline(size, side, "cpu_seconds", seconds=2.0)
    return Case(
        name="retime",
        says=f"the demo's scenario, {steps} steps, retimed over {count} bandwidths",
        sides=sides,
        questions=questions,
        rounds=size.rounds,
    )
