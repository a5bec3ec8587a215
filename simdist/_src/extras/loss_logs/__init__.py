"""Readers of loss curves that other programs logged, for plans and launches with imported losses."""
