"""Utilities for the host machine: signals, standard streams, temporary folders, memory and numerics."""
