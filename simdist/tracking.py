"""The base class of experiment trackers."""

from simdist._src.runs.tracking import MLflow, TensorBoard, Tracker, Trackio, WandB

__all__ = ["MLflow", "TensorBoard", "Tracker", "Trackio", "WandB"]
