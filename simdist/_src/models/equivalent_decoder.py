"""The built-in ``decoder`` that has the same layers as a Llama-like Hugging Face model."""

from __future__ import annotations

from simdist._src.models.decoder import Decoder
from simdist._src.models.gpu_kernels.substitution import names_eager_attention
from simdist._src.models.transformers import Transformers

#: Model types whose blocks consist of RMSNorm, rotary grouped-query attention and a gated MLP.
LLAMA_LIKE_TYPES = ("llama", "mistral")


def find_equivalent_decoder(workload: Transformers) -> Decoder | None:
    """Return a decoder with the same parameter shapes and batch, for estimating costs, or None if there is none."""
    config = workload.load_config()
    if config.model_type not in LLAMA_LIKE_TYPES or workload.units or workload.roles or workload.split:
        return None
    biases = {getattr(config, key, False) for key in ("attention_bias", "mlp_bias")}
    if len(biases) > 1:
        return None
    return Decoder(
        width=config.hidden_size,
        depth=config.num_hidden_layers,
        heads=config.num_attention_heads,
        kv_heads=config.num_key_value_heads,
        head_dim=config.head_dim,
        hidden=config.intermediate_size,
        vocabulary=config.vocab_size,
        biases=biases.pop(),
        tied=config.tie_word_embeddings,
        attention="written_out" if names_eager_attention(config) else "fused",
        context=workload.context,
        batch=workload.batch,
        corpus=workload.corpus,
    )


def find_attention_window(workload: Transformers) -> int | None:
    """Return the sliding window of a Llama-like model in tokens, or None if it attends to the whole sequence."""
    config = workload.load_config()
    window: int | None = config.sliding_window if config.model_type == "mistral" else None
    return window
