"""The constants that timed passes in simdist 0.4, with which its stored runs are retimed (``compute.fit: 1``)."""

from __future__ import annotations

from dataclasses import replace

from simdist.timing.compute.device_specs import DeviceSpec, devices
from simdist.timing.compute.operator_model import OperatorModel, Software, SoftwareName, select_software

_SOFTWARE = {
    "eager": Software(1.08, 1.0, 6.0, 2.0, 168e-6),
    "fused": Software(1.06, 1.54, 3.9, 2.0, 80e-6, fuses_loss=True, split_host_seconds=146e-6, compiles=True),
    "megatron": Software(0.93, 0.80, 6.2, 0.78, 80e-6, tuned_attention=True, fuses_loss=True),
}
_SUSTAINED = {"h100": 0.80, "h200": 0.80, "b200": 0.56, "mi300x": 1.0}


def build_first_model(
    name: str, device: DeviceSpec, software: SoftwareName, memory_bytes_per_second: float, tf32: bool
) -> OperatorModel:
    """Return the model of the passes on ``device``, whose preset is ``name``."""
    kernels = (device if name in _SUSTAINED else devices.get("a100")).kernels
    assert kernels is not None
    device = replace(device, kernels=replace(kernels, sustained=_SUSTAINED.get(name, 1.0)))
    constants = select_software(software, kernels, _SOFTWARE)
    factors = {"float8_factor": 0.96, "exposed_traffic": 1.0, "tuned_attention_factor": 1.0}
    return OperatorModel(device, constants, memory_bytes_per_second, tf32, **factors)
