"""Two-layer configurations of causal architectures, with parameters and FLOPs derived from their definitions."""

from typing import NamedTuple

LENGTH, WINDOW, VOCABULARY = 96, 20, 256
WIDTH, HIDDEN, HEADS, KV_HEADS, HEAD, EXPERTS, CHOSEN, STATE = 32, 48, 4, 2, 8, 8, 2, 16


class Cost(NamedTuple):
    """The parameters of a layer, and its multiply-adds per token."""

    parameters: int
    multiply_adds: float = 0

    def __add__(self, other):
        return Cost(self.parameters + other.parameters, self.multiply_adds + other.multiply_adds)

    def __rmul__(self, count):
        return Cost(count * self.parameters, count * self.multiply_adds)


def linear(inputs, outputs, bias=False):
    return Cost((inputs + bias) * outputs, inputs * outputs)


def attention(keys=LENGTH, kv_heads=KV_HEADS, bias=False, head=HEAD):
    projections = linear(WIDTH, (HEADS + 2 * kv_heads) * head, bias) + linear(HEADS * head, WIDTH, bias)
    return projections + Cost(0, 2 * HEADS * head * keys)


def latent_attention(keys=LENGTH):
    queries = linear(WIDTH, 16) + Cost(16) + linear(16, HEADS * (8 + 4))
    latents = linear(WIDTH, 16 + 4) + Cost(16) + linear(16, HEADS * (8 + 8))
    return queries + latents + linear(HEADS * 8, WIDTH) + Cost(0, HEADS * keys * (8 + 4 + 8))


def mlp(bias=True):
    return linear(WIDTH, 4 * WIDTH, bias) + linear(4 * WIDTH, WIDTH, bias)


def routed(expert):
    return linear(WIDTH, EXPERTS) + Cost(EXPERTS * expert.parameters, CHOSEN * expert.multiply_adds)


NORM, GATED = Cost(WIDTH), 3 * linear(WIDTH, HIDDEN)
MOE, HEAD_NORMS = routed(GATED), Cost(2 * HEAD)
FULL, LOCAL, MIXED = 2 * attention(), 2 * attention(WINDOW), attention() + attention(WINDOW)
CLASSIC = 2 * (attention(kv_heads=HEADS, bias=True) + mlp()) + 10 * NORM
INNER = 2 * WIDTH
MAMBA = (
    3 * linear(WIDTH, INNER)
    + linear(4, INNER, True)  # the convolution
    + linear(INNER, 2 + 2 * STATE)
    + linear(2, INNER, True)
    + Cost(INNER * STATE + INNER, INNER * STATE)
)
MAMBA2 = (
    linear(WIDTH, 2 * INNER + 2 * STATE + 8)
    + linear(4, INNER + 2 * STATE, True)
    + linear(INNER, WIDTH)
    + Cost(3 * 8 + INNER, 32 * (STATE + INNER) + 2 * STATE * INNER)
)
DELTA_RULE = (
    linear(WIDTH, 4 * WIDTH + 2 * HEADS)
    + linear(4, 3 * WIDTH)
    + linear(WIDTH, WIDTH)
    + Cost(2 * HEADS + HEAD, WIDTH * (4 * 64 + 3 * HEAD))
)
LIGHTNING = 5 * linear(WIDTH, WIDTH) + NORM + Cost(0, 2 * WIDTH * (32 + HEAD))
INDEXER = linear(16, 2 * 8) + linear(WIDTH, 8 + 2) + Cost(2 * 8, 2 * LENGTH * (8 + 1))
#: The embedding, which is tied to the output layer.
OUTPUT = linear(WIDTH, VOCABULARY)

STACK = {"hidden_size": WIDTH, "num_hidden_layers": 2, "tie_word_embeddings": True}
PLAIN = STACK | {"num_attention_heads": HEADS}
GROUPED = PLAIN | {"intermediate_size": HIDDEN, "num_key_value_heads": KV_HEADS}
LLAMA = GROUPED | {"head_dim": HEAD}
SLIDING = {"sliding_window": WINDOW, "layer_types": ["sliding_attention", "full_attention"]}
LINEAR = {"layer_types": ["linear_attention", "full_attention"]}
ROUTING = {"num_local_experts": EXPERTS, "num_experts_per_tok": CHOSEN}
QWEN_ROUTING = {"num_experts": EXPERTS, "num_experts_per_tok": CHOSEN, "moe_intermediate_size": HIDDEN}
DEEPSEEK = GROUPED | {"num_key_value_heads": HEADS, "q_lora_rank": 16, "kv_lora_rank": 16, "first_k_dense_replace": 1}
DEEPSEEK |= {"qk_nope_head_dim": 8, "qk_rope_head_dim": 4, "v_head_dim": 8, "n_group": 1, "topk_group": 1}
DEEPSEEK |= {"n_routed_experts": EXPERTS, "num_experts_per_tok": CHOSEN, "moe_intermediate_size": HIDDEN}
DELTA = {"linear_num_key_heads": HEADS, "linear_num_value_heads": HEADS}
DELTA |= {"linear_key_head_dim": HEAD, "linear_value_head_dim": HEAD}
DBRX = {
    "attn_config": {"kv_n_heads": KV_HEADS, "clip_qkv": 8.0, "rope_theta": 1e4},
    "ffn_config": {"ffn_hidden_size": HIDDEN, "moe_num_experts": EXPERTS, "moe_top_k": CHOSEN},
    "tie_word_embeddings": False,
}

#: Architecture -> (configuration, cost without OUTPUT).
MODELS = {
    "gpt2": (PLAIN, CLASSIC + 1024 * NORM),
    "opt": (PLAIN | {"ffn_dim": 4 * WIDTH}, CLASSIC + 2050 * NORM),
    "gpt_neox": (PLAIN | {"intermediate_size": 4 * WIDTH}, CLASSIC),
    "bloom": (PLAIN, CLASSIC + 2 * NORM),
    "mpt": (PLAIN, 2 * (attention(kv_heads=HEADS) + mlp(False)) + 5 * NORM),
    "falcon": (PLAIN, 2 * (attention(kv_heads=1) + mlp(False)) + 6 * NORM),
    "gpt_neo": (
        PLAIN | {"attention_types": [[["global", "local"], 1]], "window_size": WINDOW},
        attention(LENGTH, HEADS) + attention(WINDOW, HEADS) + 2 * mlp() + (12 + 2048) * NORM,
    ),
    "llama": (LLAMA, FULL + 2 * GATED + 5 * NORM),
    "mistral": (LLAMA | {"sliding_window": WINDOW}, LOCAL + 2 * GATED + 5 * NORM),
    "phi3": (GROUPED | {"sliding_window": WINDOW}, LOCAL + 2 * GATED + 5 * NORM),
    "qwen2": (GROUPED | SLIDING | {"use_sliding_window": True}, MIXED + 2 * (GATED + Cost(8 * HEAD)) + 5 * NORM),
    "qwen3": (LLAMA, FULL + 2 * (GATED + HEAD_NORMS) + 5 * NORM),
    "gemma2": (LLAMA | SLIDING, MIXED + 2 * GATED + 9 * NORM),
    "gemma3_text": (LLAMA | SLIDING, MIXED + 2 * (GATED + HEAD_NORMS) + 9 * NORM),
    "gemma4_text": (
        LLAMA | SLIDING | {"global_head_dim": 16, "hidden_size_per_layer_input": 0},
        attention(WINDOW) + attention(head=16) + 2 * GATED + 3 * HEAD_NORMS + 9 * NORM,
    ),
    "mixtral": (LLAMA | ROUTING, FULL + 2 * MOE + 5 * NORM),
    "qwen3_moe": (LLAMA | QWEN_ROUTING, FULL + 2 * (MOE + HEAD_NORMS) + 5 * NORM),
    "gpt_oss": (
        LLAMA | SLIDING | ROUTING,
        MIXED + 2 * (routed(GATED + Cost(2 * HIDDEN + WIDTH + 1)) + Cost(8 * HEAD + WIDTH + HEADS)) + 5 * NORM,
    ),
    "llama4_text": (
        LLAMA | ROUTING | {"attention_chunk_size": WINDOW, "no_rope_layers": [1, 0]},
        MIXED + 2 * (MOE + GATED) + 5 * NORM,
    ),
    "dbrx": (PLAIN | DBRX, FULL + 2 * MOE + (5 + VOCABULARY) * NORM),
    "jetmoe": (
        STACK | ROUTING | {"num_key_value_heads": KV_HEADS, "kv_channels": HEAD, "intermediate_size": HIDDEN},
        2 * (MOE + routed(2 * linear(WIDTH, 16)) + 2 * linear(WIDTH, 16) + Cost(0, 2 * WIDTH * LENGTH)) + 9 * NORM,
    ),
    "deepseek_v3": (DEEPSEEK, 2 * (latent_attention() + GATED) + MOE + 5 * NORM),
    "deepseek_v32": (
        DEEPSEEK | {"index_topk": WINDOW, "index_head_dim": 8, "index_n_heads": 2},
        2 * (latent_attention(WINDOW) + INDEXER + GATED) + MOE + 5 * NORM,
    ),
    "mamba": (STACK, 2 * MAMBA + 3 * NORM),
    "mamba2": (
        STACK | {"num_heads": 8, "head_dim": 8, "n_groups": 1, "state_size": STATE, "chunk_size": 32},
        2 * MAMBA2 + 3 * NORM,
    ),
    "jamba": (
        GROUPED | {"num_experts": EXPERTS, "attn_layer_period": 2, "attn_layer_offset": 1},
        MAMBA + Cost(2 + 2 * STATE) + attention() + GATED + MOE + 5 * NORM,
    ),
    "qwen3_5_text": (
        LLAMA | LINEAR | DELTA,
        DELTA_RULE + attention() + linear(WIDTH, WIDTH) + HEAD_NORMS + 2 * GATED + 5 * NORM,
    ),
    "minimax": (LLAMA | LINEAR | ROUTING | {"block_size": 32}, LIGHTNING + attention() + 2 * MOE + 5 * NORM),
    "rwkv": (STACK, 2 * (5 * linear(WIDTH, WIDTH) + mlp(False) + 11 * NORM) + 4 * NORM),
}
