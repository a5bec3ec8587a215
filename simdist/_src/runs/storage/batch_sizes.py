"""The batch sizes that a run with an adaptive batch size recorded."""

from __future__ import annotations

import numpy as np

from simdist._src.runs.storage.run_reader import Run


def read_mean_batch_size(run: Run) -> float | None:
    """Return the examples in an average step if the schedule varies their number, and otherwise None."""
    sizes = run.steps.get("batch_size")
    return None if sizes is None or np.isnan(sizes).all() else float(np.nanmean(sizes))
