"""Rank control that only the catalog's low-rank optimizers use."""
