"""Llama 3 presets (arXiv 2407.21783, table 3).

The models use rotary embeddings with base 500,000, RMSNorm, SwiGLU, no biases and an untied head.

The 8B, 70B and 405B sizes follow the paper's table and Meta's ``params.json``: 8 key/value heads, a vocabulary of
128,256, and MLP sizes of 14,336, 28,672 and 53,248. They were trained with a context of 8,192 tokens.

Llama 3.2 1B and 3B follow their released configurations, in which the head shares the embedding. The presets use Llama
3's pretraining context and omit the rescaling of rotary frequencies for long contexts, which does not affect costs.

The 320M and 17.1B models come from the Orth-Dion paper (arXiv 2605.16341) and share only the architecture. The 320M
model uses the authors' configuration (ansschh/structdion, ``ortho_matrix/common/model_configs.py``): 18 blocks of width
768, 12 query and 12 key/value heads, and an MLP size of 2,048. **The dimensions of the 17.1B model are not published.**
The preset assumes Llama 3's proportions (head size 128, 8 key/value heads, MLP size 3.5 x width, 32 blocks as in 8B)
and the only width divisible by 1,024 that gives 17.1 billion parameters.
"""

from __future__ import annotations

from simdist._src.models.decoder import Decoder
from simdist._src.models.presets.preset import Preset, presets

_PAPER = "Llama 3 (arXiv 2407.21783, table 3)"
_DION = "model from the Orth-Dion paper (2605.16341)"


def _llama3(
    width: int, depth: int, heads: int, kv_heads: int, hidden: int, context: int, tied: bool = False
) -> Decoder:
    return Decoder(
        width=width,
        depth=depth,
        heads=heads,
        kv_heads=kv_heads,
        hidden=hidden,
        vocabulary=128256,
        context=context,
        rotary_base=500_000.0,
        tied=tied,
    )


for _name, _model, _parameters, _source in (
    ("llama3-320m", _llama3(768, 18, 12, 12, 2048, 2048), 324_431_616, f"{_DION}, from its code; context assumed"),
    (
        "llama3.2-1b",
        _llama3(2048, 16, 32, 8, 8192, 8192, tied=True),
        1_235_814_400,
        "Llama 3.2 1B's released configuration",
    ),
    (
        "llama3.2-3b",
        _llama3(3072, 28, 24, 8, 8192, 8192, tied=True),
        3_212_749_824,
        "Llama 3.2 3B's released configuration",
    ),
    ("llama3-8b", _llama3(4096, 32, 32, 8, 14336, 8192), 8_030_261_248, _PAPER),
    (
        "llama3-17.1b",
        _llama3(6144, 32, 48, 8, 21504, 2048),
        17_078_556_672,
        f"{_DION}; all sizes but the total assumed",
    ),
    ("llama3-70b", _llama3(8192, 80, 64, 8, 28672, 8192), 70_553_706_496, _PAPER),
    ("llama3-405b", _llama3(16384, 126, 128, 8, 53248, 8192), 405_853_388_800, _PAPER),
):
    presets.register(_name)(Preset(_model, _parameters, _source))
