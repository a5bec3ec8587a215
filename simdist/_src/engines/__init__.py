"""Execution engines, which run the simulated workers' training code and execute its collectives."""
