"""Collective algorithms, as rounds of messages."""

from simdist._src.clock.communication.algorithms import Moves, Phase, Plan, Ring

__all__ = ["Moves", "Phase", "Plan", "Ring"]
