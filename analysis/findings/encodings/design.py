"""The selection of the demo's encodings, as ``analysis/findings/design.md`` registers it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from analysis.findings import studies
from scenarios import bandwidth_vs_convergence
from simdist import Scenario
from simdist.optimizers.low_rank.factor_exchange import FactorExchangeSettings
from simdist.scenario.overrides import override

METHODS = ("AdamW", "Muon", "Dion", "Orth-Dion (momentum)")
#: The codecs by their bits per value, the cheapest first.
CODECS = {
    1: "sign",
    2: "minmax(bits=2, bucket=128)",
    4: "int4(bucket=64, rounding=nearest, scale_format=bf16)",
    8: "int8(bucket=64, rounding=nearest, scale_format=bf16)",
}
#: The bits of bfloat16, which ``wire`` applies unless a method has a codec.
PLAIN_BITS = 16
#: How far a final validation loss may exceed the method's 16-bit loss, in nats per byte.
TOLERANCE = 0.02
LR_FACTORS = (1.0, 1 / 1.5, 1.5)
TUNING_SEED = 100


class Trial(NamedTuple):
    """A method at an encoding. ``lr_factor`` multiplies the learning rate that was tuned in 16 bits."""

    method: str
    bits: int
    lr_factor: float = 1.0


def select_trials(measure_loss: Callable[[Trial], float]) -> list[Trial]:
    """Return the demo's runs: each method at its cheapest encoding, and the best 16-bit method for one site alone."""
    encoded = [_select_encoding(method, measure_loss) for method in METHODS]
    plain = min((Trial(method, PLAIN_BITS) for method in METHODS), key=measure_loss)
    return [_retune(trial, measure_loss) for trial in dict.fromkeys([*encoded, plain])]


def _select_encoding(method: str, measure_loss: Callable[[Trial], float]) -> Trial:
    limit = measure_loss(Trial(method, PLAIN_BITS)) + TOLERANCE
    ladder = (Trial(method, bits) for bits in (*CODECS, PLAIN_BITS))
    return next(trial for trial in ladder if measure_loss(trial) <= limit)


def _retune(trial: Trial, measure_loss: Callable[[Trial], float]) -> Trial:
    return min((trial._replace(lr_factor=factor) for factor in LR_FACTORS), key=measure_loss)


def build_scenario(trial: Trial) -> Scenario:
    """Return the demo's job with the settings of a trial."""
    tuned = override(bandwidth_vs_convergence.scenario(), studies.chosen("alone")[trial.method])
    optimizer: Any = tuned.optimizer
    changes: dict[str, Any] = {
        "optimizer.lr": float(f"{optimizer.lr * trial.lr_factor:.3g}"),
        "optimizer.weight_decay": float(f"{optimizer.weight_decay / trial.lr_factor:.3g}"),
    }
    if trial.bits != PLAIN_BITS:
        changes["compression.replicas"] = {"name": "error_feedback", "codec": CODECS[trial.bits]}
        if isinstance(optimizer, FactorExchangeSettings):
            changes["optimizer.factor_codec"] = CODECS[trial.bits]
    return override(tuned, changes)
