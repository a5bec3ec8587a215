"""MNIST-shaped client data for the federated benchmark, built from scikit-learn's digits.

FLUTE's CPU benchmark trains logistic regression on MNIST with 1,000 clients, 10 per round, for 100 rounds. To avoid a
download, scikit-learn's 1,797 digits are enlarged from 8 x 8 to 28 x 28 pixels (scaled by 3, with a margin of 2). Each
client draws 60 images with replacement, matching MNIST's total of 60,000, and trains for one epoch per round in batches
of ten.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
from numpy.typing import NDArray

CLIENTS, PER_ROUND = 1000, 10
IMAGES, BATCH = 60, 10
PIXELS, CLASSES = 28 * 28, 10
LR = 0.03

Floats = NDArray[np.float32]
Integers = NDArray[np.int64]


def clients() -> tuple[Floats, Integers]:
    """Return every client's images, [CLIENTS, IMAGES, PIXELS] from 0 to 1, and labels, [CLIENTS, IMAGES]."""
    from sklearn.datasets import load_digits

    digits = load_digits()
    enlarged = np.pad(np.kron(digits.images / 16.0, np.ones((1, 3, 3))), ((0, 0), (2, 2), (2, 2)))
    chosen = np.random.default_rng(0).integers(0, len(enlarged), (CLIENTS, IMAGES))
    images = enlarged.reshape(len(enlarged), PIXELS).astype(np.float32)[chosen]
    return images, digits.target.astype(np.int64)[chosen]


def players(round_number: int) -> Integers:
    """Return the PER_ROUND distinct clients selected for a round (numbered from 1)."""
    return np.random.default_rng((1, round_number)).choice(CLIENTS, PER_ROUND, replace=False)


def write(path: Path) -> Path:
    """Save all clients' data for an interpreter that lacks scikit-learn."""
    images, labels = clients()
    np.save(path / "images.npy", images)
    np.save(path / "labels.npy", labels)
    return path
