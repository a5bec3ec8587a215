"""How far the real time of the passes may be from their estimate, depending on what the user has specified.

The ranges aim to contain four real steps in five. They were set from the percentiles that
``python -m analysis.fidelity.gpu_runs --fit ranges`` prints, and that command tests them on other model sizes. They
leave out the long tail of runs that are several times slower than planned.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from simdist._src.base.settings import validate_stored_fields
from simdist._src.clock.timing.compute.device_specs import CUSTOM_GPU, devices
from simdist._src.clock.timing.compute.settings import ComputeSettings


class ComputeRange(NamedTuple):
    """The least and the greatest likely ratio of real to estimated compute time."""

    low: float
    high: float

    @property
    def crossover(self) -> tuple[float, float]:
        """The same ratios for a bandwidth at which two methods are equally fast.

        Slower passes move it down in proportion, and slower transfers move it up.
        """
        return 1 / self.high, (1 + COMMUNICATION_MARGIN) / self.low


BY_SOFTWARE: Mapping[str, ComputeRange] = {
    "unknown": ComputeRange(0.7, 1.3),
    "fused": ComputeRange(0.8, 1.3),
    "eager": ComputeRange(0.8, 1.4),
    "megatron": ComputeRange(0.8, 1.1),
}
#: The further factors for a GPU whose kernel rates are guessed.
GUESSED_RATES = ComputeRange(0.8, 1.25)
#: The default MFU on ``cpu-core`` or a ``custom`` device. Published steps reach up to twice that share of the peak.
GUESSED_MFU = ComputeRange(0.5, 1.6)
#: A launched model that is not a transformer. This is a guess, because no such run was fitted.
UNFITTED_MODEL = ComputeRange(0.5, 2.5)
#: A step at another batch, context or layout than the measured one.
MEASURED = ComputeRange(0.85, 1.25)
#: A given MFU is taken to come from a measured step of the same model.
GIVEN_MFU = ComputeRange(0.92, 1.08)
#: Real transfers are likely to take up to this share longer than simulated ones.
COMMUNICATION_MARGIN = 0.28


def find_compute_range(compute: ComputeSettings) -> ComputeRange:
    """Return the range of the passes' time under the given settings; the widest one if workers differ."""
    if compute.groups:
        ranges = [find_compute_range(compute.resolve_group(group)) for group in compute.groups]
        return ComputeRange(min(span.low for span in ranges), max(span.high for span in ranges))
    if compute.profile is not None or not (compute.operator_model or _guesses_mfu(compute)):
        return GIVEN_MFU
    unmeasured = GUESSED_MFU
    if (kernels := compute.sheet.kernels) is not None:
        low, high = BY_SOFTWARE[compute.software or "unknown"]
        factors = GUESSED_RATES if kernels.is_guess else ComputeRange(1.0, 1.0)
        unmeasured = ComputeRange(low * factors.low, high * factors.high)
    if compute.scale is None:
        return unmeasured
    return ComputeRange(max(unmeasured.low, MEASURED.low), min(unmeasured.high, MEASURED.high))


def _guesses_mfu(compute: ComputeSettings) -> bool:
    return compute.sheet.kernels is None and compute.software is not None and not compute.uses_mfu


def is_estimated(compute: ComputeSettings) -> bool:
    """Return whether the time of the passes rests on no figure from the user."""
    devices_used = compute.list_devices()
    return compute.profile is None and compute.scale is None and any(device.operator_model for device in devices_used)


def read_speed_settings(stored: Mapping[str, Any]) -> ComputeSettings:
    """Return the settings of a stored ``compute`` section that decide how passes are timed. No code is loaded."""
    if stored.get("device") not in (*devices.names(), CUSTOM_GPU):
        return ComputeSettings(software=None)
    keys = ("device", "software", "scale", "mfu", "uses_mfu", "profile", "peak_flops", "peak_memory")
    given = {"software": None} | {key: x for key, x in stored.items() if key in keys}
    return ComputeSettings.model_construct(**validate_stored_fields(ComputeSettings, "compute", given))
