"""Tiny configurations of transformers architectures, and a text to train them on."""

from typing import NamedTuple

TEXT = "".join(f"{i} bottles of beer on the wall, take {i % 7} down.\n" for i in range(300))

TOKENS = {"vocab_size": 256, "bos_token_id": 0, "eos_token_id": None, "pad_token_id": 0}
BLOCKS = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 4}
MLP = BLOCKS | {"intermediate_size": 8}
LLAMA = TOKENS | MLP | {"num_key_value_heads": 2, "head_dim": 4}
EXPERTS = LLAMA | {"num_local_experts": 4, "num_experts_per_tok": 2}
VISION = MLP | {"image_size": 8, "patch_size": 4}
GPT2 = TOKENS | {"n_embd": 16, "n_layer": 1, "n_head": 4, "n_positions": 8}
DECODER = TOKENS | {"d_model": 16, "decoder_layers": 1, "decoder_attention_heads": 2, "decoder_ffn_dim": 8}
ENCODER = {"encoder_layers": 1, "encoder_attention_heads": 2, "encoder_ffn_dim": 8, "decoder_start_token_id": 0}
T5 = {"vocab_size": 256, "d_model": 16, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}


class Architecture(NamedTuple):
    """A configuration, overrides that change its loss, and the ``AutoModelFor...`` class that trains it."""

    config: dict
    overrides: dict
    auto_class: str = "CausalLM"


ARCHITECTURES = {
    "gpt2": Architecture(GPT2, {"activation_function": "relu", "resid_pdrop": 0.3}),
    "llama": Architecture(LLAMA, {"rope_parameters": {"rope_type": "linear", "factor": 8.0, "rope_theta": 10.0}}),
    "qwen3": Architecture(LLAMA | {"num_hidden_layers": 2}, {"num_hidden_layers": 1}),  # has a list per layer
    "bloom": Architecture(TOKENS | BLOCKS, {"apply_residual_connection_post_layernorm": True}),
    "trocr": Architecture(DECODER, {"scale_embedding": True}),  # does not shift its labels
    "mixtral": Architecture(EXPERTS, {"output_router_logits": True, "router_aux_loss_coef": 0.5}),
    "gpt_oss": Architecture(EXPERTS | {"output_router_logits": True}, {"num_experts_per_tok": 1}),
    "t5": Architecture(T5 | {"decoder_start_token_id": 0}, {"dropout_rate": 0.0}, "Seq2SeqLM"),
    "bart": Architecture(DECODER | ENCODER, {"activation_function": "relu", "dropout": 0.0}, "Seq2SeqLM"),
    "gemma3": Architecture(
        {"text_config": LLAMA, "vision_config": VISION, "mm_tokens_per_image": 4},
        {"text_config": {"query_pre_attn_scalar": 1}},
    ),
    "llava": Architecture(
        {"text_config": LLAMA, "vision_config": VISION, "image_token_index": 255},
        {"text_config": {"hidden_act": "relu"}},
        "ImageTextToText",
    ),
}
