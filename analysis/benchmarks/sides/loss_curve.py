"""Write a synthetic loss for each step, for ``simdist plan --losses``. Usage: ``loss_curve.py FILE STEPS``."""

from __future__ import annotations

import sys

import numpy as np


def main(path: str, count: int) -> None:
    steps = np.arange(1, count + 1)
    losses = 2 + 8 * steps**-0.3 + np.random.default_rng(0).normal(0, 0.02, count)
    np.savetxt(path, np.column_stack([steps, losses]), "%d,%.17g", header="step,train_loss", comments="")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
