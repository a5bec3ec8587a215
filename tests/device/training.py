"""Training runs for the device tests. They return plain data, so that they can be called in another process."""

import math
import shutil
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import pytest

import simdist
from simdist import Scenario
from simdist.runs import builders
from tests.device.cases import BASE, SAVED_STEP

#: Relative difference that rounding may cause. Training BASE moves the weights by a few percent.
TOLERANCE = 1e-3


@dataclass(frozen=True)
class Outcome:
    """The results of a run: the flattened final model, the ledger's hash, training losses and simulated seconds."""

    weights: list[float] = field(repr=False)
    ledger: str
    losses: list[float]
    seconds: float

    @classmethod
    def of(cls, run):
        weights = [value for x in run.parameters.values() for value in x.flatten().tolist()]
        return cls(weights, run.summary["ledger_sha256"], list(run.steps.train_loss), run.summary["simulated_seconds"])

    def assert_close(self, other):
        """Check that two runs differ only by rounding, which affects neither bytes nor simulated time."""
        assert (self.ledger, self.seconds) == (other.ledger, other.seconds), (self, other)
        assert self.losses == pytest.approx(other.losses, rel=TOLERANCE), (self, other)
        assert math.dist(self.weights, other.weights) <= TOLERANCE * math.hypot(*other.weights)


def make_scenario(changes, **engine):
    """Return BASE with ``changes``, by default inline and deterministic on the device."""
    return Scenario.from_dict({**BASE, **changes, "engine": {"device": "cuda", "deterministic": True, **engine}})


def train(changes, interrupted=None, **engine):
    """Train to the end.

    Args:
        interrupted: a path at which to leave the run's folder as a crash in the step after SAVED_STEP would.
    """
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary) / "run"

        def copy_folder(row):
            if interrupted and row["step"] == SAVED_STEP + 1:
                shutil.copytree(folder, interrupted)
                assert list(interrupted.glob("checkpoints/step-*")), "resuming would start from the beginning"

        return Outcome.of(simdist.run(make_scenario(changes, **engine), folder, progress=False, on_step=copy_folder))


def get_device():
    """Return the device that ``engine.device: cuda`` selects in this process."""
    return builders.select_device(make_scenario({}))


def resume(folder, settings=None):
    """Resume the run in ``folder`` with changed ``settings``."""
    return Outcome.of(simdist.resume(folder, settings=settings, progress=False, trust=True))
