"""The :class:`Preset` type and the registry of presets."""

from __future__ import annotations

from dataclasses import dataclass

from simdist._src.base.settings.registry import Registry
from simdist._src.models.decoder import Decoder


@dataclass(frozen=True)
class Preset:
    """The configuration of a published model.

    Attributes:
        model: The workload settings.
        parameters: The parameter count.
        source: Where the sizes come from, including any assumptions.
    """

    model: Decoder
    parameters: int
    source: str

    @property
    def summary(self) -> str:
        """One-line description for ``simdist list``."""
        return f"{self.parameters:,} parameters: {self.source}"


presets: Registry[Preset] = Registry("model", usage="a model preset, for `simdist plan SCENARIO --model NAME`")
