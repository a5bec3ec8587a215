"""A script's command-line arguments: which values may be shared, and where the others are kept."""
