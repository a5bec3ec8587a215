"""The selection of each method's encoding, as ``analysis/findings/design.md`` registers it."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from scenarios import encoded_optimizers
from simdist import Scenario
from simdist._src.runs.scenario.overrides import override

#: The bits of bfloat16, which ``wire`` applies unless a method has a codec.
PLAIN_BITS = 16
#: How far a final validation loss may exceed the method's 16-bit loss, in nats per byte.
TOLERANCE = 0.02
LR_FACTORS = (1.0, 1 / 1.5, 1.5)
TUNING_SEED = 100
METHODS = (*encoded_optimizers.BEST, "MuLoCo")


class Trial(NamedTuple):
    """A method at an encoding. ``lr_factor`` multiplies the learning rate that was tuned in 16 bits."""

    method: str
    bits: int
    lr_factor: float = 1.0


def select_trials(measure_loss: Callable[[Trial], float]) -> list[Trial]:
    """Return the scenario's runs: each method at its cheapest encoding."""
    return [_retune(_select_encoding(method, measure_loss), measure_loss) for method in METHODS]


def _select_encoding(method: str, measure_loss: Callable[[Trial], float]) -> Trial:
    limit = measure_loss(Trial(method, PLAIN_BITS)) + TOLERANCE
    ladder = (Trial(method, bits) for bits in (*sorted(encoded_optimizers.CODECS), PLAIN_BITS))
    return next(trial for trial in ladder if measure_loss(trial) <= limit)


def _retune(trial: Trial, measure_loss: Callable[[Trial], float]) -> Trial:
    return min((trial._replace(lr_factor=factor) for factor in LR_FACTORS), key=measure_loss)


def build_scenario(trial: Trial) -> Scenario:
    """Return the scenario's job with the settings of a trial."""
    method = encoded_optimizers.build_method(trial.method, trial.bits)
    tuned = method["optimizer"]
    rates = {
        "optimizer.lr": float(f"{tuned.lr * trial.lr_factor:.3g}"),
        "optimizer.weight_decay": float(f"{tuned.weight_decay / trial.lr_factor:.3g}"),
    }
    return override(encoded_optimizers.scenario(), method | rates)
