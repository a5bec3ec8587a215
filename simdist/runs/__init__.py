"""Run orchestration: setup, execution, checkpointing, resuming, retiming, estimates and sweeps."""
