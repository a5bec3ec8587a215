"""Named presets of published model sizes for ``simdist plan``, with one module per model family."""

from simdist._src.models.presets import gpt2, llama3, mixture_of_experts
from simdist._src.models.presets.preset import presets

__all__ = ["gpt2", "llama3", "mixture_of_experts", "presets"]
