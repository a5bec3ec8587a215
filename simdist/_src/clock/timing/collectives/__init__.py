"""Time models of collectives on a network."""
