"""Decentralized schedules, in which each replica communicates with a few peers instead of all."""
