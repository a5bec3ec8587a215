"""The costs of Hugging Face models with the fused kernels of a GPU job, in place of the library's reference code.

``attention``, ``experts`` and ``scans`` hold stand-ins for the meta device, ``substitution`` installs them in a model,
and ``review`` warns about reference code that remains.

Forward multiply-adds per token, besides projections, for context L, H heads, head sizes d and d_v, state size N and
chunk size C:

- full attention: H (d + d_v) L, where a window, chunk or sparse selection caps L (an indexer still scores all keys);
- experts: the weights of the router, and of the chosen and shared experts, for any ``experts_implementation``;
- selective scan (Mamba): channels x N;
- chunked scan (Mamba-2): groups x C N + H d (C + 2 N);
- linear attention (MiniMax, xLSTM): H (C (d + d_v) + 2 d d_v);
- gated delta rule (Qwen3-Next): H (C (2.5 d + 1.5 d_v) + 3 d d_v);
- elementwise recurrence (RWKV, RecurrentGemma): 0.

The backward pass costs twice as much. Attention saves its inputs, its output and one statistic per query, and a scan
its inputs, so activations grow linearly with the context.
"""
