"""The base class of experiment trackers."""

from simdist._src.runs.tracking import Tracker

__all__ = ["Tracker"]
