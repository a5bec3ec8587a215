"""Settings and registries, errors, processes and locks, and readers of users' files."""
