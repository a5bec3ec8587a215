"""The columns and summary entries of a loss curve that was measured elsewhere."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from simdist._src.runs.storage.schemas import Column


def spread_losses(losses: Mapping[int, float], steps: int) -> Column:
    """Return losses by step as a column of shape [steps]. NaN marks a missing value, so divergence becomes infinity."""
    rows, values = np.fromiter(losses, np.int64) - 1, np.fromiter(losses.values(), np.float64)
    column = np.full(steps, np.nan)
    column[rows[rows < steps]] = np.where(np.isfinite(values), values, np.inf)[rows < steps]
    return column


def summarize_losses(losses: Mapping[str, Column], file: str) -> dict[str, Any]:
    """Return the status and the final losses for ``summary.json``."""
    summary: dict[str, Any] = {"status": "done"}
    for name, column in losses.items():
        summary[f"final_{name}"] = None
        for row in np.flatnonzero(~np.isnan(column))[-1:]:
            summary[f"final_{name}_is"] = f"imported from {file}, at step {row + 1}"
            summary |= {f"final_{name}": float(column[row])} if math.isfinite(column[row]) else {"status": "diverged"}
    return summary
