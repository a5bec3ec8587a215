"""A check of a Hugging Face model's traced costs, which finds reference code that has no stand-in."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from typing import Any

import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from simdist._src.models.config_overrides import iter_configs, list_ignored
from simdist._src.models.flops import FlopCounter, storage_of
from simdist._src.models.gpu_kernels.substitution import names_eager_attention, use_gpu_kernels
from simdist._src.models.module_adapter.shape_copy import ShapeCopy, copy_to_meta, describe_failure, trace_shapes
from simdist._src.models.rng import seed_global_rngs

#: Largest relative difference between the traced FLOPs and the closed form that passes without a note.
_TOLERANCE = 0.1
#: Scores of shorter sequences take little memory, and their length could be confused with a head's size.
_LONG_CONTEXT = 1024
#: Names that configurations have for the number of experts in a layer, and for the number that a token uses.
_EXPERT_KEYS = ("num_local_experts", "num_experts", "n_routed_experts", "moe_num_experts")
_ACTIVE_KEYS = ("num_experts_per_tok", "top_k_experts", "moe_top_k", "moe_topk", "moe_k")
#: A top-k selection from more elements than this is not a router's.
_MAX_EXPERTS = 1024
_BATCHED_MATMULS = (torch.ops.aten.bmm.default, torch.ops.aten.baddbmm.default)


def review_model(model: nn.Module, config: Any, context: int) -> tuple[ShapeCopy | None, list[str]]:
    """Return the copy of a model on which to count its FLOPs, or None if it needs values, and notes on those costs.

    Args:
        model: The model of a run, or that of a plan, which already has the stand-ins and is its own copy.
        config: The configuration as the user gave it.
        context: Sequence length in tokens.
    """
    trains = not next(model.parameters()).is_meta
    notes = list_ignored(config, trains=trains)
    try:
        shapes = use_gpu_kernels(copy_to_meta(model), config) if trains else model
        with seed_global_rngs("review", watched=True) as rng_usage:  # dropout draws nothing on the meta device
            notes += _review_costs(shapes, config, context)
    except Exception as error:  # a model that reads tensor values may raise anything
        return None, [*notes, describe_failure(error)] if trains else notes
    return ShapeCopy(shapes, static=not rng_usage.used), notes


def _review_costs(model: nn.Module, config: Any, context: int) -> Iterator[str]:
    """Yield a note for each sign that a model on the meta device does not cost what it would with fused kernels."""
    tokens = torch.zeros(1, context, dtype=torch.int64, device="meta")
    calls, counter = Counter[nn.Module](), FlopCounter()
    mixing = _TokenMixing(counter, model, context)
    with ExitStack() as hooks, torch.no_grad(), trace_shapes(), counter, mixing:
        for layer in model.modules():
            hooks.enter_context(layer.register_forward_pre_hook(lambda layer, _: calls.update([layer])))
        model(input_ids=tokens, use_cache=False, **({"decoder_input_ids": tokens} if config.is_encoder_decoder else {}))
    if mixing.stores_scores and context >= _LONG_CONTEXT:
        cause = f"workload.model: {config.model_type!r} has attention layers for which simdist knows no fused kernel"
        if names_eager_attention(config):
            cause = "workload.config.attn_implementation: got 'eager' instead of a fused kernel, such as 'sdpa'"
        yield f"{cause}; every score is computed and stored, so memory grows with the square of the context"
    active = _count_active_weights(model, config, calls)
    ratio = counter.flops / (2 * context * active + mixing.flops)
    if abs(ratio - 1) > _TOLERANCE:
        yield (
            f"workload.model: the traced forward pass of {config.model_type!r} has {ratio:.2f} times the FLOPs of its "
            f"{active:,.0f} active weights, attention and scans, so its compute time may be wrong; compute.profile "
            "takes measured times"
        )


def _count_active_weights(model: nn.Module, config: Any, calls: Mapping[nn.Module, int]) -> float:
    """Return the number of weights that a token is multiplied by: no lookup tables, idle experts or unused layers."""
    experts, chosen = _read_count(config, _EXPERT_KEYS), _read_count(config, _ACTIVE_KEYS)
    total = 0.0
    for name, layer in model.named_modules():
        if isinstance(layer, nn.Embedding):
            continue
        count = calls[layer]
        if not count and isinstance(layer, nn.Linear | nn.Conv1d):  # its parent may pass the weight to a kernel
            count = calls[model.get_submodule(name.rpartition(".")[0])]
        share = chosen / experts if "Expert" in type(layer).__name__ and "shared" not in name else 1.0
        total += count * share * sum(x.numel() for x in layer.parameters(recurse=False) if x.ndim > 1)
    return total


def _read_count(config: Any, keys: tuple[str, ...]) -> float:
    """Return the value of the first of ``keys`` that the text model sets, averaged if it is per layer, or else 1."""
    values = (getattr(part, key, None) for part in iter_configs(config.get_text_config(decoder=True)) for key in keys)
    value = next(filter(None, values), 1)
    return float(sum(value) / len(value) if isinstance(value, list | tuple) else value)


class _TokenMixing(TorchDispatchMode):
    """Dispatch mode that observes attention and scans, whose work the number of weights does not determine.

    Attributes:
        flops: The share of the FLOPs of ``counter``, which must be entered first.
        stores_scores: Whether a tensor held the scores of all keys.
    """

    def __init__(self, counter: FlopCounter, model: nn.Module, context: int) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # torch leaves it without types
        self.flops, self.stores_scores = 0.0, False
        self._counter, self._context = counter, context
        self._weights = {storage_of(x) for x in model.parameters()}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        before = self._counter.flops
        out = func(*args, **(kwargs or {}))
        # The indexer of sparse attention may score blocks of keys, so its scores need not be square.
        if func is torch.ops.aten.topk.default and args[0].ndim > 2 and args[0].shape[-1] > _MAX_EXPERTS:
            self.stores_scores = True
        elif func.namespace == "simdist":
            self.flops += self._counter.flops - before
        elif func in _BATCHED_MATMULS and self._is_attention((*args, out)):
            self.flops += self._counter.flops - before
            self.stores_scores = True
        return out

    def _is_attention(self, tensors: tuple[torch.Tensor, ...]) -> bool:
        has_pairs = any(x.shape.count(self._context) > 1 for x in tensors)
        return has_pairs and self._weights.isdisjoint(map(storage_of, tensors))
