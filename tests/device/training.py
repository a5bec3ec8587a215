"""Training runs for the device tests. They return plain data, so that they can be called in another process."""

import math
import shutil
import tempfile
from dataclasses import dataclass, field, replace
from pathlib import Path
from unittest.mock import patch

import pytest

import simdist
from simdist import Scenario
from simdist._src.runs import builders
from simdist._src.worker.program.random import UniformStream
from tests.device.cases import BASE, SAVED_STEP

#: Relative difference that rounding may cause. Training BASE moves the weights by a few percent.
TOLERANCE = 1e-3
#: The same for losses under other stochastic rounding. The stand-in draws the CPU's numbers, but CUDA does not.
NOISY_TOLERANCE = 0.05


@dataclass(frozen=True)
class Outcome:
    """The results of a run: the flattened final model, the ledger's hash, training losses and simulated seconds."""

    weights: list[float] = field(repr=False)
    ledger: str
    losses: list[float]
    seconds: float
    has_own_noise: bool = field(default=False, compare=False)

    @classmethod
    def of(cls, run):
        weights = [value for x in run.parameters.values() for value in x.flatten().tolist()]
        return cls(weights, run.summary["ledger_sha256"], list(run.steps.train_loss), run.summary["simulated_seconds"])

    def assert_close(self, other):
        """Check that two runs differ only by rounding, which affects neither bytes nor simulated time."""
        assert (self.ledger, self.seconds) == (other.ledger, other.seconds), (self, other)
        if self.has_own_noise or other.has_own_noise:
            assert self.losses == pytest.approx(other.losses, rel=NOISY_TOLERANCE), (self, other)
            return
        assert self.losses == pytest.approx(other.losses, rel=TOLERANCE), (self, other)
        assert math.dist(self.weights, other.weights) <= TOLERANCE * math.hypot(*other.weights)


def make_scenario(changes, **engine):
    """Return BASE with ``changes``, by default inline and deterministic on the device."""
    defaults = {"name": "inline", "block": "inline", "device": "cuda", "deterministic": True}
    return Scenario.from_dict({**BASE, **changes, "engine": defaults | engine})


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

        with patch.object(UniformStream, "draw", autospec=True, side_effect=UniformStream.draw) as draw:
            run = simdist.run(make_scenario(changes, **engine), folder, progress=False, on_step=copy_folder)
        has_own_noise = any(call.args[-1].type == "cuda" for call in draw.call_args_list)
        return replace(Outcome.of(run), has_own_noise=has_own_noise)


def get_device():
    """Return the device that ``engine.device: cuda`` selects in this process."""
    return builders.select_device(make_scenario({}))


def resume(folder, settings=None):
    """Resume the run in ``folder`` with changed ``settings``."""
    return Outcome.of(simdist.resume(folder, settings=settings, progress=False, trust=True))
