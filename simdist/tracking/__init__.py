"""Integrations with experiment trackers. To add one, write a module and import it here."""

from simdist.tracking.mlflow import MLflow
from simdist.tracking.tensorboard import TensorBoard
from simdist.tracking.tracker import Tracker, chosen, trackers
from simdist.tracking.trackio import Trackio
from simdist.tracking.wandb import WandB

__all__ = ["MLflow", "TensorBoard", "Tracker", "Trackio", "WandB", "chosen", "trackers"]
