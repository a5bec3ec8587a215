"""Integrations with experiment trackers. To add one, write a module and import it here."""

from simdist._src.runs.tracking.mlflow import MLflow
from simdist._src.runs.tracking.tensorboard import TensorBoard
from simdist._src.runs.tracking.tracker import Tracker, chosen, trackers
from simdist._src.runs.tracking.trackio import Trackio
from simdist._src.runs.tracking.wandb import WandB

__all__ = ["MLflow", "TensorBoard", "Tracker", "Trackio", "WandB", "chosen", "trackers"]
