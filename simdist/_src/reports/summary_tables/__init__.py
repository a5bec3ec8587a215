"""Tables that summarize runs, sweeps and comparisons."""
