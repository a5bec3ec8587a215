"""Ray integration: actors that each host several simulated workers, and tasks. No other package uses Ray directly."""
