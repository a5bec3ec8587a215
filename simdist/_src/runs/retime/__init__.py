"""Simulation of a recorded run under other networks, without retraining."""
