"""The times to a target loss as a numeric table."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

from simdist.api.dataframes import frame_from_rows
from simdist.errors import InputError
from simdist.results.compare.comparison import compare_runs
from simdist.results.compare.loss_metrics import time_to_loss
from simdist.results.compare.timings import collect_timings
from simdist.results.io.run_reader import Run, align_runs

if TYPE_CHECKING:
    from pandas import DataFrame


def tabulate_target_times(runs: Sequence[Run], targets: Sequence[float | str | None]) -> DataFrame:
    """Return the table of :meth:`simdist.Study.time_to_target`."""
    rows = []
    for given in targets:
        comparison = compare_runs(align_runs(runs), given)
        target = comparison.target
        if not target.exists:
            raise InputError(f"got no target ({target.rule}); expected runs with losses, and target=LOSS")
        # The comparison's own timings cover only the methods that fit in a figure.
        timings = collect_timings([run for method in comparison.methods for run in method.runs])
        for method in comparison.methods:
            for run in method.runs:
                for bandwidth, steps in timings.steps.get(run, {math.nan: run.steps}).items():
                    seconds = time_to_loss(steps, target.loss, target.curve)
                    rows.append(
                        {
                            "method": method.label,
                            "seed": run.seed,
                            "bandwidth": float(bandwidth),
                            "target": float(target.value),
                            "seconds": math.nan if seconds is None else seconds,
                        }
                    )
    return frame_from_rows(rows)
