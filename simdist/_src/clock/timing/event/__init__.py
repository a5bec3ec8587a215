"""Discrete-event simulation of workers with individual clocks."""
