"""Parameter sweeps, with one run folder per combination of values."""
