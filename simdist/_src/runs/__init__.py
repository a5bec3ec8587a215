"""Run orchestration: setup, execution, checkpoints, resuming, re-simulation on other networks, estimates, sweeps."""
