"""Simulations in memory that give a report the times which its runs did not store."""
