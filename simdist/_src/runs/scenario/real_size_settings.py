"""The real model and cluster on which a sweep's reports also plan its methods."""

from __future__ import annotations

from typing import Any

from pydantic import PositiveFloat, PositiveInt

from simdist._src.base.settings import Settings


class RealSizeSettings(Settings):
    """A second size for a sweep's reports. The values are those of ``simdist report --model``.

    Attributes:
        model: a preset; see ``simdist list models``.
        sites: the number of sites.
        gpus_per_site: the number of GPUs at each.
        link: the bandwidth and one-way latency between the sites. Figures reach 100 times to either side.
        device: the GPU.
        accumulate: the micro-batches per step, which set the global batch.
        tokens: the baseline's training tokens; 100B by default.
    """

    model: str
    sites: PositiveInt = 2
    gpus_per_site: PositiveInt = 8
    link: str = "1Gbit/s,30ms"
    device: str = "h100"
    accumulate: PositiveInt = 1
    tokens: PositiveFloat | None = None

    @property
    def overrides(self) -> dict[str, Any]:
        """The settings of the plans, by dotted key."""
        return {"compute.device": self.device, "accumulate": self.accumulate}
