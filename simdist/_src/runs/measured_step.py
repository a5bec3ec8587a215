"""The scaling of simulated compute time to a training step that the user has timed."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.base.settings.units import format_time, parse_count, parse_time
from simdist._src.clock.timing.compute.settings import ComputeSettings

_RATE = re.compile(r"(?P<count>.+?) *(tok(ens)?|examples|samples) */ *s(ec)?(?P<each> */ *gpu)?", re.IGNORECASE)
_EXPECTED = "expected the seconds per step or the throughput, such as 1.2s, 52000tokens/s or 6500tokens/s/gpu"
#: A measurement that needs a scale beyond this factor probably has another layout or unit.
_MAX_PLAUSIBLE_SCALE = 3.0
_MIN_SCALE = 1e-3
_TOLERANCE = 1e-4
_MAX_ITERATIONS = 12


@dataclass(frozen=True)
class MeasuredStep:
    """The speed of a real training step.

    Attributes:
        seconds: The duration of a step, or None if the throughput is given.
        per_second: The tokens or examples per second, of one GPU if ``per_gpu`` and otherwise of all.
        settings: Overrides that describe the setup on which it was measured.
    """

    seconds: float | None = None
    per_second: float | None = None
    per_gpu: bool = False
    settings: Mapping[str, Any] = field(default_factory=dict)

    def to_seconds(self, global_batch: float, workers: int) -> float:
        """Return the duration of a step that has ``global_batch`` tokens or examples."""
        if self.seconds is not None:
            return self.seconds
        assert self.per_second is not None
        return global_batch / (self.per_second * (workers if self.per_gpu else 1))


class Calibration(NamedTuple):
    """The value of ``compute.scale`` at which the simulated step of ``setup`` takes the measured ``seconds``."""

    scale: float
    seconds: float
    setup: str

    def describe(self) -> str:
        """Return the line that tells the user what was assumed."""
        text = (
            f"Compute is scaled to your {format_time(self.seconds)} per step on {self.setup}: "
            f"--set compute.scale={self.scale:g}."
        )
        if 1 / _MAX_PLAUSIBLE_SCALE <= self.scale <= _MAX_PLAUSIBLE_SCALE:
            return text
        return f"{text} This is far from the estimate, so check the unit, and correct the setup with --measured-on."


def parse_measured_step(text: str | float | None, settings: Mapping[str, Any] | None = None) -> MeasuredStep | None:
    """Parse ``--measured`` and the overrides of ``--measured-on``.

    >>> parse_measured_step("52k tokens/s").per_second, parse_measured_step("425ms/step").seconds
    (52000.0, 0.425)

    Raises:
        InputError: if the value is neither a time nor a throughput, or only ``settings`` are given.
    """
    if text is None:
        if settings:
            raise InputError(f"--measured-on: got {', '.join(settings)} without --measured; {_EXPECTED}")
        return None
    value = str(text).strip()
    try:
        if rate := _RATE.fullmatch(value):
            return MeasuredStep(None, parse_count(rate["count"]), bool(rate["each"]), settings or {})
        # A bare number could be either.
        if isinstance(text, str) and not value[-1:].isalpha():
            raise ValueError(value)
        return MeasuredStep(parse_time(re.sub(r" */ *(step|it(er)?)$", "", value)), settings=settings or {})
    except ValueError:
        raise InputError(f"--measured: got {text!r}; {_EXPECTED}") from None


def check_scalable(compute: ComputeSettings) -> None:
    """Raise InputError if other settings already give the measured time of the passes."""
    for key in ("profile", "scale"):
        if (value := getattr(compute, key)) is not None:
            raise InputError(f"--measured: got it with compute.{key}={value}; expected only one of them")


def calibrate(simulate: Callable[[float], float], seconds: float, setup: str) -> Calibration:
    """Find the scale at which a step takes ``seconds``.

    Args:
        simulate: Returns the step time at a scale. It rises with the scale and is nearly convex.

    Raises:
        InputError: if the step takes longer even without its passes.
    """
    previous = (_MIN_SCALE, simulate(_MIN_SCALE))
    if previous[1] >= seconds:
        raise InputError(
            f"--measured: got {format_time(seconds)} per step, but on {setup} the communication and the optimizer "
            f"alone take {format_time(previous[1])}; expected the setup of your measurement, as --measured-on KEY=VALUE"
        )
    scale = 1.0
    for _ in range(_MAX_ITERATIONS):
        simulated = simulate(scale)
        if abs(simulated / seconds - 1) < _TOLERANCE:
            return Calibration(float(f"{scale:.4g}"), seconds, setup)
        slope = (simulated - previous[1]) / (scale - previous[0])
        previous = (scale, simulated)
        # Passes that communication hides entirely leave the step time flat.
        scale = max(scale + (seconds - simulated) / slope, scale / 10) if slope > 0 else 10 * scale
    raise InputError(
        f"--measured: got {format_time(seconds)} per step, which no speed of the passes gives on {setup}; expected a "
        "step with forward and backward passes"
    )
