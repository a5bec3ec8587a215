"""Clients with different quadratic losses ``sum(a_i (w - b_i)^2) / 2``, whose joint optimum is known."""

import numpy as np

SIZES = (10, 30, 20, 5, 35)
_rng = np.random.RandomState(0)
CURVATURES, TARGETS = _rng.uniform(0.3, 2.0, (len(SIZES), 5)), _rng.normal(size=(len(SIZES), 5))
LR, EVERY, ROUNDS = 0.1, 3, 4


def compute_gradient(client, w):
    return CURVATURES[client] * (w - TARGETS[client])


def find_optimum(weights):
    return (weights @ (CURVATURES * TARGETS)) / (weights @ CURVATURES)
