"""The constants that time the stored runs of simdist 0.4 (``compute.fit: 1``) and 0.5 (``compute.fit: 2``).

In both releases, ``fused`` was also the default, so it has the constants of ``unknown``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from simdist.timing.compute.device_specs import DeviceSpec, devices
from simdist.timing.compute.operator_model import SOFTWARE, OperatorModel, Software, SoftwareName

_FIRST_DEFAULT = Software(1.06, 1.54, 3.9, 2.0, 80e-6, fuses_loss=True, split_host_seconds=146e-6, compiles=True)
#: The constants of each kind of software, by ``compute.fit``.
SOFTWARE_BY_FIT: Mapping[int, Mapping[SoftwareName, Software]] = {
    1: {
        "unknown": _FIRST_DEFAULT,
        "eager": Software(1.08, 1.0, 6.0, 2.0, 168e-6),
        "fused": _FIRST_DEFAULT,
        "megatron": Software(0.93, 0.80, 6.2, 0.78, 80e-6, tuned_attention=True, fuses_loss=True),
    },
    2: {
        "unknown": SOFTWARE["unknown"],
        "eager": Software(1.26, 1.28, 6.0, 2.3, 177e-6),
        "fused": SOFTWARE["unknown"],
        "megatron": Software(1.17, 0.85, 5.03, 0.71, 80e-6, tuned_attention=True, fuses_loss=True, logit_accesses=1.0),
    },
    3: SOFTWARE,
    4: SOFTWARE,
}
_FIRST_SUSTAINED = {"h100": 0.80, "h200": 0.80, "b200": 0.56, "mi300x": 1.0}


def restore_first_rates(model: OperatorModel, name: str) -> OperatorModel:
    """Return ``model`` with the kernel rates that simdist 0.4 had for the GPU preset ``name``."""
    source: DeviceSpec = model.device if name in _FIRST_SUSTAINED else devices.get("a100")
    assert source.kernels is not None
    device = replace(model.device, kernels=replace(source.kernels, sustained=_FIRST_SUSTAINED.get(name, 1.0)))
    return replace(model, device=device, float8_factor=0.96, exposed_traffic=1.0, tuned_attention_factor=1.0)
