"""Mixture-of-experts presets: Mixtral 8x7B (arXiv 2401.04088) and Qwen3-30B-A3B (arXiv 2505.09388).

Sizes follow the released configurations. Mixtral routes each token to 2 of 8 experts, and Qwen3 to 8 of 128. Qwen3 also
normalizes queries and keys, and its heads are wider than ``width / heads``. Both support 32,768 tokens; the presets
use a context of 4,096.
"""

from __future__ import annotations

from simdist._src.models.decoder import Decoder
from simdist._src.models.presets.preset import Preset, presets

_MIXTRAL = Decoder(
    width=4096,
    depth=32,
    heads=32,
    kv_heads=8,
    hidden=14336,
    experts=8,
    active_experts=2,
    vocabulary=32000,
    context=4096,
    rotary_base=1_000_000.0,
)
_QWEN3 = Decoder(
    width=2048,
    depth=48,
    heads=32,
    kv_heads=4,
    head_dim=128,
    qk_norm=True,
    hidden=768,
    experts=128,
    active_experts=8,
    vocabulary=151936,
    context=4096,
    rotary_base=1_000_000.0,
)

presets.register("mixtral-8x7b")(Preset(_MIXTRAL, 46_702_792_704, "Mixtral 8x7B, 2 of 8 experts; context assumed"))
presets.register("qwen3-30b-a3b")(Preset(_QWEN3, 30_532_122_624, "Qwen3-30B-A3B, 8 of 128 experts; context assumed"))
