"""Ray integration: actors that host blocks of workers, and tasks. No other package uses Ray directly."""
